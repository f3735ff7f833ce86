"""Node settings: valid files are read, and every invalid setting is rejected by name."""

import tomllib
from dataclasses import fields, replace
from pathlib import Path

import pytest

from outlast.cluster.commands.lost_majority import note_generation
from outlast.coordinator.config import (
    Compatibility,
    ConfigError,
    Limits,
    NodeConfig,
    Peer,
    Timing,
    TlsFiles,
)
from outlast.coordinator.credentials import exposure_warning
from outlast.coordinator.levels import NEWEST

SECRET = "0123456789abcdef"


def peer(number):
    return Peer(id=f"n{number}", api=f"127.0.0.1:{7000 + number}", raft=f"127.0.0.1:{8000 + number}")


THREE = (peer(1), peer(2), peer(3))
TLS = TlsFiles(ca=Path("ca.pem"), certificate=Path("n1.pem"), key=Path("n1.key"))
GOOD = NodeConfig(cluster="m", node="n1", data=Path("data"), nodes=THREE, secret=SECRET)

TOML = """
cluster = "shop"
node = "n2"
data = "state"
secret = "0123456789abcdef"

[[nodes]]
id = "n1"
api = "127.0.0.1:7001"
raft = "127.0.0.1:8001"

[[nodes]]
id = "n2"
api = "127.0.0.1:7002"
raft = "127.0.0.1:8002"

[[nodes]]
id = "n3"
api = "127.0.0.1:7003"
raft = "127.0.0.1:8003"

[limits]
max_branches = 8

[timing]
backoff_min_s = 1

[compatibility]
highest_level = 1
"""


def test_omitted_settings_get_their_defaults(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text(TOML)
    config = NodeConfig.load(path)
    assert (config.cluster, config.me.id, config.me.url) == ("shop", "n2", "http://127.0.0.1:7002")
    assert config.data == tmp_path / "state", "counted from the file's folder"
    assert config.limits == Limits(max_branches=8)
    assert config.timing == Timing(backoff_min_s=1)
    assert config.compatibility.announced == 1


@pytest.mark.parametrize(
    ("before", "after", "complaint"),
    [
        ('cluster = "shop"', "", "lacks cluster"),
        ('cluster = "shop"', "cluster = 5", "cluster in the file must be a string"),
        ('cluster = "shop"', 'cluster = "shop"\nclutser = "x"', "no setting 'clutser'"),
        ('data = "state"', "data = 5", "data must name a directory"),
        ('data = "state"', "", "data must name a directory"),
        ("max_branches = 8", "max_branches = true", "max_branches in limits must be an integer"),
        ("max_branches = 8", "max_branches = 8.0", "max_branches in limits must be an integer"),
        ("max_branches = 8", "max_branches = 0", "limits.max_branches must be positive"),
        ("max_branches = 8", "branches = 8", "limits has no setting 'branches'"),
        ("backoff_min_s = 1", 'backoff_min_s = "1"', "backoff_min_s in timing must be a number, without quotes"),
        ("max_branches = 8", "stuck_after_s = 8", "it belongs in the section [timing]"),
        ("max_branches = 8", "generation = 2", "'generation'; move it above the first section"),
        ("[timing]", "[timings]", "no setting 'timings'"),
        ("[limits]\nmax_branches = 8", "", None),
        ('id = "n3"', "", "nodes lacks id"),
        ('id = "n3"', 'id = "n2"', "two nodes have the same id"),
        ('node = "n2"', 'node = "n9"', "node 'n9' is not among the configured nodes: n1, n2, n3"),
        ('node = "n2"', 'node = "n2', "is not TOML"),
    ],
)
def test_a_wrong_file_is_refused_with_its_path_and_the_setting(tmp_path, before, after, complaint):
    assert before in TOML
    path = tmp_path / "node.toml"
    path.write_text(TOML.replace(before, after))
    if complaint is None:
        NodeConfig.load(path)
        return
    with pytest.raises(ConfigError) as caught:
        NodeConfig.load(path)
    assert complaint in str(caught.value)
    assert str(path) in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_is_ignored(tmp_path, encoding):
    path = tmp_path / "node.toml"
    path.write_text(TOML.lstrip(), encoding=encoding)
    assert NodeConfig.load(path).node == "n2"
    note_generation(path, 3)
    assert NodeConfig.load(path).generation == 3


def test_all_nodes_can_share_one_file(tmp_path, monkeypatch):
    path = tmp_path / "node.toml"
    path.write_text(TOML.replace('node = "n2"\n', "") + '[tls]\nca = "ca.pem"\n')
    for node in ("n1", "n3"):
        monkeypatch.setenv("OUTLAST_NODE", node)
        config = NodeConfig.load_own(path)
        assert config.me.id == node
        assert (config.tls.certificate, config.tls.key) == (tmp_path / f"{node}.pem", tmp_path / f"{node}.key")
    monkeypatch.setenv("OUTLAST_NODE", "")
    with pytest.raises(ConfigError, match="or set OUTLAST_NODE"):
        NodeConfig.load_own(path)
    monkeypatch.setenv("OUTLAST_NODE", "n1")
    path.write_text(TOML)
    with pytest.raises(ConfigError, match="for node n2, but OUTLAST_NODE is n1"):
        NodeConfig.load_own(path)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"listen": "0.0.0.0"}, "so TLS is required"),
        ({"listen": "::", "tls": TLS}, "so the API needs a token"),
        ({"listen": "0.0.0.0:7001", "token": SECRET, "tls": TLS}, "listen must be a host or an address"),
        ({"listen": "[::]", "token": SECRET, "tls": TLS}, None),
        ({"listen": "127.0.0.2"}, None),
    ],
)
def test_listen_beyond_loopback_needs_tls_and_a_token(settings, says):
    if says is not None:
        with pytest.raises(ConfigError, match=says):
            replace(GOOD, **settings)
        return
    config = replace(GOOD, **settings)
    assert config.bound_to(config.me.raft) == (settings["listen"].strip("[]"), 8001)
    assert config.me.api == "127.0.0.1:7001", "the others are told the same"


def test_an_unknown_setting_lists_the_valid_ones(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text(TOML.replace("secret =", "secret_fle ="))
    with pytest.raises(ConfigError, match="secret_file, participant_token_file"):
        NodeConfig.load(path)


def test_unreadable_files_give_a_clear_error(tmp_path):
    with pytest.raises(ConfigError, match="cannot be read"):
        NodeConfig.load(tmp_path / "none.toml")
    latin = tmp_path / "latin.toml"
    latin.write_bytes(b'cluster = "\xe9"')
    with pytest.raises(ConfigError, match="is not TOML"):
        NodeConfig.load(latin)


@pytest.mark.parametrize("nodes", [None, [], "n1", [5], [{}], [{"id": "n1"}]])
def test_nodes_must_be_tables(nodes):
    with pytest.raises(ConfigError, match="nodes"):
        NodeConfig.of({"nodes": nodes}, base=Path())


def test_highest_level_caps_the_announced_level():
    assert Compatibility().announced == Compatibility(highest_level=NEWEST + 1).announced == NEWEST
    with pytest.raises(ConfigError, match="highest_level must be at least 1"):
        Compatibility(highest_level=0)


@pytest.mark.parametrize("section", ["limits", "timing", "compatibility"])
def test_sections_must_be_tables(section):
    nodes = [{"id": "n1", "api": "127.0.0.1:1", "raft": "127.0.0.1:2"}]
    with pytest.raises(ConfigError, match=f"{section} must be a table"):
        NodeConfig.of({"nodes": nodes, section: 5}, base=Path())


@pytest.mark.parametrize("kind", [Limits, Timing])
def test_no_limit_may_be_zero_or_less(kind):
    for item in fields(kind):
        for value in (-1,) if item.name == "history_bytes" else (0, -1):
            with pytest.raises(ConfigError, match=f"{item.name} must be positive"):
                kind(**{item.name: value})


@pytest.mark.parametrize(
    ("build", "complaint"),
    [
        (lambda: Limits(default_timeout_s=301), "default_timeout_s exceeds max_timeout_s"),
        (lambda: Limits(retention_s=899), "retention_s must be at least 900"),
        (lambda: Limits(max_payload_bytes=2 << 20), "max_payload_bytes exceeds max_body_bytes"),
        (lambda: Limits(max_body_bytes=4 << 20), "max_body_bytes exceeds max_command_bytes"),
        (lambda: Limits(max_in_flight=6_000_000), "max_in_flight exceeds max_retained"),
        (lambda: Limits(max_retained_bytes=1 << 20), "max_command_bytes exceeds max_retained_bytes"),
        (lambda: Timing(backoff_min_s=2.1), "backoff_min_s exceeds backoff_max_s"),
        (lambda: Timing(backoff_max_s=2.1), "backoff_max_s must be at most 2"),
        (lambda: Timing(proposal_timeout_s=3), "proposal_timeout_s must be below 3"),
        (lambda: Timing(election_s=0.2), "election_s must be between 0.25 and 1.5"),
        (lambda: Timing(election_s=2), "election_s must be between 0.25 and 1.5"),
        (lambda: replace(GOOD, cluster="Shop"), "cluster must be"),
        (lambda: replace(GOOD, cluster="x" * 25), "cluster must be at most 24"),
        (lambda: replace(GOOD, nodes=THREE[:2]), "tolerate no more failures than 1 node"),
        (lambda: replace(GOOD, nodes=(*THREE[:2], replace(THREE[2], raft=THREE[0].api))), "share an address"),
        (lambda: replace(GOOD, nodes=(replace(THREE[0], raft=THREE[0].api), *THREE[1:])), "share an address"),
        (lambda: replace(GOOD, secret="short"), "secret must have at least 16"),
        (lambda: replace(GOOD, token="short"), "token must have at least 16"),
        (lambda: replace(GOOD, participant_token="short"), "participant_token must have at least 16"),
        (lambda: replace(GOOD, nodes=(replace(THREE[0], api="10.0.0.1:7001"), *THREE[1:])), "not on loopback"),
        (lambda: replace(GOOD, nodes=(replace(THREE[0], raft="0.0.0.0:8001"), *THREE[1:])), "not on loopback"),
        (lambda: Peer(id="N1", api="a:1", raft="a:2"), "'N1' is not a valid node id"),
        (lambda: Peer(id="n1", api="a", raft="a:2"), "api of node n1 must be host:port"),
        (lambda: Peer(id="n1", api="a:1", raft="a:0"), "raft of node n1 must be host:port"),
    ],
)
def test_relations_between_settings_are_checked_where_they_are_set(build, complaint):
    with pytest.raises(ConfigError, match=complaint):
        build()


def test_only_a_world_readable_file_with_credentials_gets_a_warning(tmp_path):
    def warning(text, mode):
        path.write_text(text)
        path.chmod(mode)
        return exposure_warning(NodeConfig.load(path))

    path = tmp_path / "node.toml"
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(SECRET)
    exposed = warning(f'token = "{SECRET}"{TOML}', 0o644)
    assert "contains credentials (secret, token)" in exposed
    assert SECRET not in exposed
    assert warning(TOML, 0o640) is None
    assert warning(TOML.replace(f'secret = "{SECRET}"', 'secret_file = "secret"'), 0o644) is None


def test_secrets_are_not_shown():
    config = replace(GOOD, token="t" * 16, participant_token="p" * 16)
    assert SECRET not in repr(config)
    assert "t" * 16 not in repr(config)
    assert "p" * 16 not in repr(config)


def test_peers_are_found_by_id():
    assert GOOD.peer("n3") is THREE[2]
    with pytest.raises(KeyError):
        GOOD.peer("n9")


def test_a_single_node_is_a_valid_cluster():
    assert replace(GOOD, nodes=THREE[:1]).me is THREE[0]


def test_common_address_spellings_are_accepted():
    given = Peer(id="n1", api=" LOCALHOST:7001", raft="::1:7101")
    assert (given.url, given.raft) == ("http://localhost:7001", "[::1]:7101")
    assert replace(GOOD, nodes=(given,)).me == given
    with pytest.raises(ConfigError, match=r"api of node n1 must be host:port, not 'http://n1:1': write n1:1 without"):
        Peer(id="n1", api="http://n1:1", raft="n1:2")


@pytest.mark.parametrize("setting", ["data", "token_file", "ca"])
def test_every_path_setting_expands_a_tilde(tmp_path, monkeypatch, setting):
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    (home / "x").write_text("0123456789abcdef")
    (home / "x").chmod(0o600)
    text = TOML.replace('data = "state"', 'data = "~/x"') if setting == "data" else TOML
    text = 'token_file = "~/x"' + text if setting == "token_file" else text
    text += '[participants]\nca = "~/x"\n' if setting == "ca" else ""
    config = NodeConfig.of(tomllib.loads(text), base=tmp_path)
    found = {"data": config.data, "token_file": config.token_file, "ca": config.participants.ca}
    assert found[setting] == home / "x"
    with pytest.raises(ConfigError, match=rf"{setting}: .*not a home directory"):
        NodeConfig.of(tomllib.loads(text.replace("~/x", "~no-such-user/x")), base=tmp_path)
