"""Paths that users type, and files that hold secrets."""

import pytest

from outlast.cluster.commands.nodes import Usage, read_token
from outlast.coordinator.reading.files import (
    Unusable,
    dsn_in,
    path_of,
    refuse_readable_by_all,
    secret_lines,
    straight,
    unwrapped,
)

TOKEN = "0123456789abcdef"


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(tmp_path)
    return home


def test_a_leading_tilde_is_the_home_directory(home, tmp_path):
    base = tmp_path / "etc"
    assert path_of("~/outlast", base) == home / "outlast"
    assert path_of("~", base) == home
    assert str(path_of("~root/outlast", base)).startswith("/")
    for plain in ("data", "a/~/b", "a~", "./~/outlast", "../~"):
        assert path_of(plain, base) == base / plain
    assert path_of("/var/lib", base).as_posix() == "/var/lib"


def test_dot_dot_is_removed_from_a_path_where_safe(tmp_path):
    (tmp_path / "n1").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "n1")
    assert straight(tmp_path / "n1/../tls/ca.pem") == tmp_path / "tls/ca.pem"
    assert straight(tmp_path / "link/../tls/ca.pem") == tmp_path / "tls/ca.pem"
    (tmp_path / "far/away").mkdir(parents=True)
    (tmp_path / "n2").symlink_to(tmp_path / "far/away")
    assert straight(tmp_path / "n2/../tls/ca.pem") == tmp_path / "n2/../tls/ca.pem"


def test_a_literal_tilde_directory_from_older_versions_is_still_found(home, tmp_path):
    """It took `~` for a name; a node that looked elsewhere would come back without its data."""
    (tmp_path / "~" / "outlast").mkdir(parents=True)
    assert path_of("~/outlast", tmp_path) == tmp_path / "~" / "outlast"
    assert path_of("~/other", tmp_path) == home / "other"


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("", "did it come from an unset variable"),
        ("$HOME/outlast", "variables are not expanded"),
        ("~nobody-of-that-name/outlast", "is not a home directory on this machine; write ./~nobody"),
    ],
)
def test_invalid_paths_are_refused(home, typed, says):
    with pytest.raises(Unusable, match=says):
        path_of(typed)


def test_a_world_readable_secret_is_refused_with_advice_for_containers(tmp_path):
    file = tmp_path / "token"
    file.write_text(TOKEN)
    for mode in (0o444, 0o644, 0o602):
        file.chmod(mode)
        with pytest.raises(Unusable, match=r"^refusing to use .*chmod o= .*Kubernetes.*`defaultMode: 0440`"):
            refuse_readable_by_all(file)
    file.chmod(0o440)
    assert secret_lines(file) == [TOKEN]


def test_a_directory_is_reported_as_a_directory(tmp_path):
    with pytest.raises(IsADirectoryError, match="specify a file inside it"):
        secret_lines(tmp_path)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (f"TOKEN={TOKEN}", "before the ="),
        (f"export OUTLAST_TOKEN={TOKEN}", "before the ="),
        (f'"{TOKEN}"', "quotes"),
        (f"'{TOKEN}'", "quotes"),
    ],
)
def test_a_quoted_or_assigned_token_causes_a_warning(tmp_path, caplog, content, says):
    """It always was: who has the same file is let in, and a change would lock him out."""
    file = tmp_path / "token"
    file.write_text(content + "\n")
    file.chmod(0o600)
    assert secret_lines(file) == [content]
    assert says in caplog.text
    assert TOKEN not in caplog.text


def test_a_token_is_not_taken_for_a_setting(tmp_path, caplog):
    file = tmp_path / "token"
    file.write_text("c2VjcmV0LXNlY3JldA==\nYWJjZGVmZ2hpamtsbW4=\nabc-def_ghi-jkl.mno\n")
    file.chmod(0o600)
    assert len(secret_lines(file)) == 3
    assert caplog.text == ""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_file_can_have_any_common_encoding(tmp_path, encoding):
    file = tmp_path / "token"
    file.touch(mode=0o600)
    file.write_bytes(f"{TOKEN}\r\nolder\r\n".encode(encoding))
    assert secret_lines(file) == [TOKEN, "older"]
    assert read_token(file) == TOKEN
    file.write_bytes(f"{TOKEN}\u200b".encode(encoding))
    for read, error in ((secret_lines, Unusable), (read_token, Usage)):
        with pytest.raises(error, match="the character at position 17 is not"):
            read(file)


def test_a_dsn_file_can_have_any_common_encoding(tmp_path):
    file, dsn = tmp_path / "dsn", "mariadb://ann:caf\u00e9@db/shop"
    file.write_bytes(b"\xef\xbb\xbf" + dsn.encode() + b"\r\n")
    assert dsn_in(file) == dsn
    file.write_bytes(f"{dsn}\r\n".encode("utf-16"))  # as PowerShell's > does
    assert dsn_in(file) == dsn
    file.write_bytes(dsn.encode("latin-1"))
    with pytest.raises(Unusable, match="must be text in UTF-8"):
        dsn_in(file)
    for lines in ("", f"{dsn}\n{dsn}"):
        file.write_text(lines)
        with pytest.raises(Unusable, match="must hold one line"):
            dsn_in(file)


@pytest.mark.parametrize("written", ["{}", '"{}"', "'{}'", "OUTLAST_DSN={}", 'export DSN="{}"', " {}\n"])
def test_a_dsn_may_use_env_file_syntax(written):
    dsn = "postgresql://stock:a=b@db/stock?sslmode=require"
    assert unwrapped(written.format(dsn)) == dsn
    assert unwrapped("host=db dbname=stock") == "host=db dbname=stock"
