"""The callers file and the other credentials that SIGHUP reloads: what is accepted, and what each mistake says."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from outlast.coordinator.callers import Caller, Role, parse_callers, read_callers, token_hash
from outlast.coordinator.config import ConfigError, NodeConfig
from outlast.coordinator.credentials import Credentials
from tests.support.nodes import configs

TOKEN = "a-token-of-enough-length"
HASH = token_hash("another-token-of-enough-length")
CLIENT = '[web]\nrole = "client"\n'


def test_a_participant_is_limited_to_its_own_name_by_default() -> None:
    callers = parse_callers(f'{CLIENT}tokens = ["{HASH}"]\n[stock]\nrole = "participant"\n["Ann Lee"]\nrole = "reader"')
    assert callers.by_hash == {HASH: Caller("web", Role.CLIENT)}
    assert callers.by_name["stock"].participants == {"stock"}
    assert callers.by_name["Ann Lee"].role is Role.READER


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (" \n", "the file is empty"),
        ("[web", "not TOML"),
        ('role = "client"', "must be a table"),
        ("[web]", "must be one of monitor, reader"),
        ('[web]\nrole = ["client"]', "must be one of"),
        ('[token]\nrole = "reader"', "reserved"),
        ('["(signed link)"]\nrole = "reader"', "is not a valid caller name"),
        ('[web.example]\nrole = "client"', "in quotes"),
        ('[web.example.com]\nrole = "client"', '"web.example.com"'),
        (f'{CLIENT}participant = ["stock"]', "no setting 'participant'"),
        (f'{CLIENT}participants = "stock"', "list of strings"),
        (f"{CLIENT}participants = []", "is empty"),
        (f'{CLIENT}participants = ["*"]', "cannot be called"),
        ('[ann]\nrole = "operator"\nparticipants = ["stock"]', "only clients and participants"),
        (f'{CLIENT}tokens = ["{TOKEN}"]', "must be hashes"),
        (f'{CLIENT}tokens = ["{HASH}"]\n[ann]\nrole = "operator"\ntokens = ["{HASH}"]', "the same token"),
    ],
)
def test_a_mistake_is_explained(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        parse_callers(text)
    assert TOKEN not in str(caught.value)


def test_the_digest_depends_on_meaning_only() -> None:
    ann = '[ann]\nrole = "reader"\n'
    assert parse_callers(CLIENT + ann).digest == parse_callers(f"# a comment\n{ann}{CLIENT}").digest
    others = [
        CLIENT,
        CLIENT.replace("client", "reader"),
        f'{CLIENT}tokens = ["{HASH}"]',
        f'{CLIENT}participants = ["a"]',
    ]
    assert len({parse_callers(text).digest for text in others}) == len(others)


def test_a_file_that_everyone_can_change_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "callers.toml"
    file.write_text(CLIENT)
    file.chmod(0o666)
    with pytest.raises(ConfigError, match="chmod o-w"):
        read_callers(file)


def test_callers_need_a_token() -> None:
    with pytest.raises(ConfigError, match="callers_file needs a token"):
        replace(configs()[0], callers_file=Path("callers.toml"))


@pytest.fixture
def credentials(tmp_path: Path) -> Credentials:
    for name in ("token", "common", "participant-stock.token"):
        (tmp_path / name).write_text(f"{TOKEN}-{name}")
        (tmp_path / name).chmod(0o600)
    (tmp_path / "callers.toml").write_text(CLIENT)
    plain = {
        "cluster": "shop",
        "node": "n1",
        "data": ".",
        "secret": TOKEN,
        "callers_file": "callers.toml",
        "token_file": "token",
        "participant_token_file": "common",
        "participants": {"token_folder": "."},
        "nodes": [{"id": "n1", "api": "127.0.0.1:7001", "raft": "127.0.0.1:7101"}],
    }
    return Credentials(NodeConfig.of(plain, base=tmp_path))


@pytest.mark.parametrize("broken", [None, "token", "common", "participant-stock.token", "callers.toml"])
def test_a_reload_takes_all_files_or_none(credentials: Credentials, tmp_path: Path, broken: str | None) -> None:
    for name in ("token", "common", "participant-stock.token"):
        (tmp_path / name).write_text(f"new-{TOKEN}-{name}")
    (tmp_path / "callers.toml").write_text("# nobody")
    if broken is None:
        credentials.reload()
    else:
        (tmp_path / broken).write_text("short")
        with pytest.raises(ConfigError, match=broken):
            credentials.reload()
    tokens = [*credentials.tokens, credentials.participant_token("stock"), credentials.participant_token("mail")]
    assert [*(token.startswith("new-") for token in tokens), not credentials.callers.by_name] == [broken is None] * 4


def test_a_token_from_a_pipe_is_kept(credentials: Credentials, tmp_path: Path) -> None:
    (tmp_path / "token").unlink()
    os.mkfifo(tmp_path / "token", 0o600)
    credentials.reload()
    assert list(credentials.tokens) == [f"{TOKEN}-token"]
