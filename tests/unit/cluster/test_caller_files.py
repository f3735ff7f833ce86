"""`outlast certs --roles` and `--caller`: the files that they write, and what they refuse."""

import json
import socket
import stat
from argparse import Namespace
from pathlib import Path

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands.nodes import participant_access, participant_tokens
from outlast.coordinator.callers import read_callers, token_hash
from outlast.coordinator.config import NodeConfig
from outlast.coordinator.credentials import Credentials
from tests.support.callers import token_of

NEW = "--cluster shop --node n1=localhost"


def certs(folder: Path, words: str) -> int:
    return main(["certs", str(folder), *words.split()])


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_without_roles_no_callers_are_written(tmp_path: Path) -> None:
    assert certs(tmp_path, f"{NEW} --participant stock=localhost --client ann") == 0
    assert not [name for name in contents(tmp_path) if "caller" in name or name.endswith(".token")]
    config = NodeConfig.load(tmp_path / "node.toml", "n1")
    assert (config.callers_file, config.participants.token_folder) == (None, None)


def test_with_roles_everyone_gets_a_token_of_their_own(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert certs(tmp_path, f"--roles {NEW}") == 0
    assert certs(tmp_path, "--participant stock=localhost") == 0
    assert "--token-file caller-stock.token --participant-token-file participant-stock.token" in capsys.readouterr().out
    assert certs(tmp_path, "--caller web.eu=client:stock,payments --client ann --caller ann=reader --json") == 0
    assert json.loads(capsys.readouterr().out)["callers"] == [
        {"name": "web.eu", "role": "client", "token_file": str(tmp_path / "caller-web.eu.token")},
        {"name": "ann", "role": "reader", "token_file": None},
    ]
    credentials = Credentials(NodeConfig.load(tmp_path / "node.toml", "n1"))
    for name, role in (
        ("admin", "operator"),
        ("prometheus", "monitor"),
        ("stock", "participant"),
        ("web.eu", "client"),
    ):
        token = token_of(tmp_path, name)
        assert credentials.callers.by_hash[token_hash(token)].role == role
        assert token not in (tmp_path / "callers.toml").read_text()
    assert credentials.callers.by_name["web.eu"].participants == {"stock", "payments"}
    assert credentials.participant_token("stock") == (tmp_path / "participant-stock.token").read_text().strip()
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("*.token")} == {0o600}


def test_renewing_keeps_the_old_token_and_comments(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert certs(tmp_path, "--caller web=client") == 0
    assert 'callers_file = "callers.toml"' in capsys.readouterr().out
    file, old = tmp_path / "callers.toml", token_of(tmp_path, "web")
    file.write_text(file.read_text() + "# the shop's front end")
    assert certs(tmp_path, "--caller web=client --renew") == 0
    assert list(read_callers(file).by_hash) == [token_hash(old), token_hash(token_of(tmp_path, "web"))]
    assert "# the shop's front end" in file.read_text()
    assert token_hash(old)[:19] in capsys.readouterr().out


def test_renewing_a_certificate_leaves_the_tokens_alone(tmp_path: Path) -> None:
    assert certs(tmp_path, f"--roles {NEW} --participant stock=localhost") == 0
    before = contents(tmp_path)
    assert certs(tmp_path, "--participant stock=localhost --renew") == 0
    assert {name for name, _ in contents(tmp_path).items() - before.items()} == {
        "participant-stock.pem",
        "participant-stock.key",
    }


@pytest.mark.parametrize("roles", ["", "--roles"], ids=["shared token", "revoked caller"])
def test_renewing_a_certificate_creates_no_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], roles: str
) -> None:
    assert certs(tmp_path, f"{roles} {NEW} --participant stock=localhost") == 0
    (tmp_path / "callers.toml").write_text('[ann]\nrole = "operator"\n')
    before = contents(tmp_path)
    capsys.readouterr()
    assert certs(tmp_path, f"{roles} --participant stock=localhost --renew") == 0
    changed = {name for name, _ in contents(tmp_path).items() - before.items()}
    assert changed == {"participant-stock.pem", "participant-stock.key"}
    assert "stock.token" not in capsys.readouterr().out
    assert certs(tmp_path, "--participant new=localhost --renew") == 0
    assert {"caller-new.token", "participant-new.token"} <= contents(tmp_path).keys()


def test_roles_never_brings_back_a_revoked_admin(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert certs(tmp_path, "--caller web=client") == 0
    file = tmp_path / "callers.toml"
    only_web = file.read_text()
    assert certs(tmp_path, "--roles") == 0
    assert "nothing was created" in capsys.readouterr().out
    assert certs(tmp_path, "--roles --renew") == 0
    assert file.read_text() == only_web


def test_renewing_a_client_and_its_caller_renews_the_token_if_there_is_one(tmp_path: Path) -> None:
    callers = "--caller web=client --client ann --caller ann=reader"
    assert certs(tmp_path, f"{NEW} {callers}") == 0
    old = token_of(tmp_path, "web")
    assert certs(tmp_path, f"{callers} --client web --renew") == 0
    hashes = list(read_callers(tmp_path / "callers.toml").by_hash)
    assert hashes == [token_hash(old), token_hash(token_of(tmp_path, "web"))]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--caller web", "NAME=ROLE"),
        ("--caller web=client:", "NAME=ROLE"),
        ("--caller ../web=client", "is not a valid caller name"),
        ("--caller web=reader:stock", "only clients and participants"),
        ("--caller web=client --caller Web=reader", "given twice"),
        ("--caller web=client --caller admin=operator", "--renew"),
        ("--caller admin=reader --renew", "another role"),
        ("--caller web=client --node n1=localhost", "would be overwritten"),
        ("--participant admin=localhost", "cannot use that name"),
        ("--client ann", "--caller ann=ROLE"),
    ],
)
def test_a_refused_command_changes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: str, message: str
) -> None:
    assert certs(tmp_path, f"--roles {NEW}") == 0
    before = contents(tmp_path)
    assert certs(tmp_path, words) == 1
    assert message in capsys.readouterr().err
    assert contents(tmp_path) == before


def test_commands_find_the_participants_own_tokens_without_the_common_one(tmp_path: Path) -> None:
    (tmp_path / "participant-stock.token").touch(mode=0o600)
    (tmp_path / "participant-stock.token").write_text("the-token-of-stock\n")
    ca, elsewhere = tmp_path / "ca.pem", tmp_path / "elsewhere"
    for folder, option in ((tmp_path, None), (elsewhere, tmp_path)):
        arguments = Namespace(
            url=["https://n1:7001"],
            token_file=folder / "caller-eve.token",
            ca=ca,
            participant_token_file=option,
            participant_ca=None,
        )
        path, trusted = participant_access(arguments)
        assert (participant_tokens(arguments, path), trusted) == ((None, {"stock": "the-token-of-stock"}), ca)


def test_resolve_records_nothing_if_the_participants_token_is_unreadable(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as unused:  # bound but not listening, so a request would fail with another message
        unused.bind(("127.0.0.1", 0))
        words = f"tx resolve shop-1-1 --branch stock --commit --tell --url http://127.0.0.1:{unused.getsockname()[1]}"
        assert main([*words.split(), "--participant-token-file", str(tmp_path / "missing")]) == 2
    assert "missing cannot be read" in capsys.readouterr().err


@pytest.mark.parametrize("is_new", [True, False])
def test_a_client_with_only_a_certificate_is_not_told_to_use_a_token_file(tmp_path, capsys, is_new):
    cluster = "--cluster shop --node n1=localhost"
    if not is_new:
        assert certs(tmp_path, f"{cluster} --roles") == 0
        assert "--token-file caller-NAME.token" in capsys.readouterr().out
    assert certs(tmp_path, f"--client web --caller web=client {cluster if is_new else ''}") == 0
    out = capsys.readouterr().out
    assert "--token-file" not in out
    assert 'certificate="client-web.pem", key="client-web.key"' in out
