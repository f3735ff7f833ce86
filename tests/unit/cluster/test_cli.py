"""Tests the command line's arguments, output, error messages and exit statuses, without starting a cluster."""

import ast
import asyncio
import io
import itertools
import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web

from outlast.cluster import http_client as calls
from outlast.cluster.cli import main, parser
from outlast.cluster.commands import local, project
from outlast.cluster.commands.terminal import Plain
from outlast.cluster.commands.tx import wait_for
from outlast.cluster.http_client import Caller, NotConnected, OtherScheme, Unreachable
from outlast.cluster.local.layout import Running
from outlast.cluster.local.ports import free_ports
from outlast.cluster.local.process import Identity
from outlast.coordinator.reading.json_text import json_bytes, json_value
from tests import ROOT
from tests.support.certificates import Pki, acceptor


def usage_error(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    """What argparse says; it exits by itself, with status 2."""
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == 2
    return capsys.readouterr().err


def complaint(capsys: pytest.CaptureFixture[str], status: int, *words: object) -> str:
    """The one line on stderr of a command that failed with `status`."""
    assert main([str(word) for word in words]) == status
    captured = capsys.readouterr()
    assert captured.err.startswith("outlast: ")
    assert captured.err.count("\n") == 1
    return captured.err


# ------------------------------------------------------------------------------------------------ wrong usage


@pytest.mark.parametrize(("words", "among"), [([], "doctor"), (["tx"], "acknowledge")])
def test_without_a_command_the_help_is_printed(
    capsys: pytest.CaptureFixture[str], words: list[str], among: str
) -> None:
    assert main(words) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith(" ".join(["usage: outlast", *words]))
    assert f"\n    {among} " in captured.err or f"\n    {among}\n" in captured.err


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["stauts"], "did you mean `outlast status`?"),
        (["check"], "did you mean `outlast doctor` or `outlast participant check`?"),
        (["destroy"], "invalid choice: 'destroy'"),
        (["up", "--nodes", "2"], "not an odd number"),
        (["up", "--nodes", "0"], "not a positive number"),
        (["up", "--port", "70000"], "not a port"),
        (["up", "--port", "80"], "not a port from 1024"),
        (["up", "--port", "127.0.0.1:7001"], "write 7001 alone"),
        (["up", "--data", ""], "did it come from an unset variable"),
        (["participant", "null", "--host", "127.0.0.1:7201"], "write the host alone"),
        (["tx", "show", ""], "it is empty"),
        (["tx", "submit", "--key", ""], "it is empty"),
        (["kill"], "required: leader|NAME"),
        (["node"], "required: --config"),
        (["participant", "oracle"], "invalid choice: 'oracle'"),
        (["participant", "null", "--port", "x"], "x is not a port"),
        (["tx", "submit", "--timeout", "-1"], "not a positive number"),
        (["tx", "submit", "--timeout", "soon"], "soon is not a number"),
        (["tx", "submit", "--wait", "forever"], "invalid choice: 'forever'"),
        *((["tx", "address", "g", "b", f"--valid={odd}"], "such as 30m") for odd in ("3", "3y", "d", "-1d", "\u0663d")),
        (["tx", "list", "--limit", "0"], "not a positive number"),
        (["tx", "list", "--state", "odd"], "invalid choice: 'odd'"),
        # Of a variable that is not set: as a filter it would find everything.
        (["tx", "abort", "--all", "--protocol", ""], "invalid choice: ''"),
        *((["tx", "abort", "--all", option, ""], "it is empty") for option in ("--text", "--participant")),
        *((["tx", "abort", "--all", option, ""], "is not a time") for option in ("--since", "--until")),
        (
            ["tx", "list", "--since", "lunch"],
            "lunch is not a time: use a value such as 30m, 24h, 2d, 14:00, yesterday or 2026-01-31",
        ),
        *((["tx", "list", "--until", text], f"{text} is not a time") for text in ("25:00", "1M")),
        (["demo", "--seconds", "0"], "not a positive number"),
    ],
)
def test_wrong_usage(capsys: pytest.CaptureFixture[str], words: list[str], says: str) -> None:
    assert says in usage_error(capsys, *words)


@pytest.mark.parametrize(
    ("timeout_s", "wait_s"),
    [(3, 5.0), (86_400.0, 86_402.0), (7 * 86_400, 86_402.0), (10**400, 86_402.0), (0, 12.0), (-1, 12.0), ("3", 12.0)],
)
def test_a_submission_waits_for_its_timeout_and_never_longer_than_a_day(timeout_s: object, wait_s: float) -> None:
    assert wait_for(timeout_s) == wait_s


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["tx", "submit"], "--branch PARTICIPANT=JSON"),
        (["tx", "submit", "--branch", "a={}", "--file", "-"], "either --branch"),
        (["tx", "submit", "--branch", "inventory"], "not PARTICIPANT=JSON"),
        (["tx", "submit", "--branch", "a={"], "not JSON"),
        (["tx", "submit", "--file", "/nowhere/x.json"], "cannot be read"),
        (["tx", "list", "--token-file", "/nowhere/token"], "cannot be read"),
        (["tx", "list", "--since", "2026-02-01", "--until", "2026-01-31"], "which is before --since"),
    ],
)
def test_invalid_request_arguments_are_reported(
    capsys: pytest.CaptureFixture[str], words: list[str], says: str
) -> None:
    assert says in complaint(capsys, 2, *words, "--url", "http://127.0.0.1:9")


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["null", "--register", "http://127.0.0.1:9"], "--register needs --name"),
        (["null", "--name", "Stock", "--register", "http://127.0.0.1:9"], "--name cannot be 'Stock': it begins with a"),
        (["null", "--database", "x.db"], "--database is for sqlite, not for null"),
        (["null", "--coordinator", "nonsense"], "must be an http URL"),
        (["null", "--name", "a", "--register", "127.0.0.1:9"], "--register 127.0.0.1:9 is not a node's URL"),
        (["sqlite"], "needs --operations"),
        (["sqlite", "--operations", "a:b", "--file", "/nowhere/x.db"], "No module named 'a'"),
        (["sqlite", "--operations", "json", "--file", "x.db"], "not MODULE:NAME"),
        (["sqlite", "--operations", "json:nothing", "--file", "x.db"], "no attribute 'nothing'"),
        (["sqlite", "--operations", "json:dumps", "--file", "x.db"], "not outlast.participants.operations.Operations"),
        (
            ["sqlite", "--operations", "a:b", "--file", "x.db", "--dsn", "mariadb://db/a"],
            "is for postgres, mariadb and mysql",
        ),
        (["mariadb"], "mariadb needs --operations MODULE:NAME"),
        (["mariadb", "--operations", "a:b", "--file", "x.db"], "--database is for sqlite"),
        (["mariadb", "--operations", "a:b", "--dsn", "mariadb://ann:secret@db/a"], "use --dsn-file"),
        (["mariadb", "--operations", "a:b", "--db-schema", "x", "--dsn", "mariadb://db/a"], "is for postgres"),
        (["mariadb", "--operations", "tests.support.transfers:on_mariadb", "--dsn", "nonsense"], "mariadb://user"),
        (
            ["postgres", "--operations", "a:b", "--leave-alone", "t", "--dsn", "postgresql://db/a"],
            "for sqlite, mariadb and mysql",
        ),
    ],
)
def test_a_participant_that_cannot_be_served(capsys: pytest.CaptureFixture[str], words: list[str], says: str) -> None:
    assert says in complaint(capsys, 2, "participant", *words)


@pytest.mark.parametrize(
    ("last_line", "says"),
    [
        ("operations.operation('add')(lambda branch, account: None)", "TypeError in {file}, line 3: operation 'add'"),
        ("operations.nothing", "AttributeError in {file}, line 3: 'Operations' object has no attribute 'nothing'"),
        ("1 / 0", "ZeroDivisionError in {file}, line 3"),
        ("1 +", "SyntaxError"),
    ],
)
def test_operations_that_cannot_be_imported(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last_line: str, says: str
) -> None:
    file = tmp_path / "broken_operations.py"
    file.write_text(f"from outlast.participants.operations import Operations\noperations = Operations()\n{last_line}\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, file.stem, raising=False)
    words = ["participant", "sqlite", "--operations", f"{file.stem}:operations", "--file", tmp_path / "x.db"]
    assert says.format(file=file) in complaint(capsys, 2, *words)


def options(capsys: pytest.CaptureFixture[str], *words: str) -> set[str]:
    """What the help of a command lists."""
    with pytest.raises(SystemExit, match="0"):
        main([*words, "--help"])
    return set(re.findall(r"^  (--[\w-]+)", capsys.readouterr().out, re.MULTILINE))


def test_each_kind_of_participant_shows_its_own_options(capsys: pytest.CaptureFixture[str]) -> None:
    every, sqlite, null = (options(capsys, "participant", *kind) for kind in ([], ["sqlite"], ["--port", "1", "null"]))
    postgres, mariadb = (options(capsys, "participant", kind) for kind in ("postgres", "mariadb"))
    assert {"--port", "--register", "--participant-token-file"} <= null
    every_database = {"--operations", "--rehearse", "--but-for", "--reload"}
    assert sqlite - null == every_database | {"--database", "--init-sql", "--leave-alone"}
    assert mariadb - null == every_database | {"--dsn", "--dsn-file", "--accept-unsafe", "--leave-alone"}
    assert postgres ^ mariadb == {"--db-schema", "--leave-alone"}
    assert null - sqlite == {"--only-events"}
    assert every == sqlite | postgres | mariadb | null


@pytest.mark.parametrize(
    ("command", "former", "today"),
    [
        ("participant sqlite", "--file", "--database"),
        ("participant sqlite", "--schema", "--init-sql"),
        ("participant null", "--caller-token-file", "--participant-token-file"),
        ("tx submit", "--file", "--body"),
    ],
)
def test_former_names_of_options_work(
    capsys: pytest.CaptureFixture[str], command: str, former: str, today: str
) -> None:
    words = command.split()
    root = parser()
    for given in ([former, "x"], [f"{former}=x"]):
        assert root.parse_args([*words, *given]) == root.parse_args([*words, today, "x"])
    listed = options(capsys, *words)
    assert today in listed
    assert former not in listed


@pytest.mark.parametrize("page", ["API", "api", "docs/API.md#errors"])
def test_a_page_of_the_manual_is_shown(capsys: pytest.CaptureFixture[str], page: str) -> None:
    assert main(["help", page]) == 0
    assert capsys.readouterr().out == (ROOT / "docs/API.md").read_text()


def test_help_for_a_command_or_an_unknown_page(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["help", "participant"])  # a command, and no page
    assert capsys.readouterr().out.startswith("usage: outlast participant ")
    assert "`outlast help` lists the pages" in complaint(capsys, 2, "help", "../setup.py")


def test_a_wrong_configuration(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert "cannot be read" in complaint(capsys, 2, "node", "--config", tmp_path / "none.toml")
    (tmp_path / "n1.toml").write_text("cluster = 7")
    assert "n1.toml" in complaint(capsys, 2, "node", "--config", tmp_path / "n1.toml")


# ------------------------------------------------------------------------------------------------ expected failures


@pytest.mark.parametrize(
    "words", [["status"], ["kill", "leader"], ["start", "n1"], ["down"], ["tx", "list"], ["tx", "show", "c-1-1"]]
)
def test_no_cluster(capsys: pytest.CaptureFixture[str], tmp_path: Path, words: list[str]) -> None:
    assert "there is no cluster in" in complaint(capsys, 1, *words, "--data", tmp_path)


def test_a_data_directory_that_is_a_file_is_reported(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "c").write_text("")
    for words in (["status"], ["up", "--json"]):
        assert "--data" in complaint(capsys, 1, *words, "--data", tmp_path / "c")


def test_a_damaged_file(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"nodes": 3}')
    assert "damaged" in complaint(capsys, 1, "status", "--data", tmp_path)
    (tmp_path / "cluster.json").unlink()
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node.toml").write_text("nonsense")
    assert "repair it" in complaint(capsys, 1, "up", "--json", "--data", tmp_path)


def test_an_unreachable_node_is_reported(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.cluster.http_client._LEAST_TRY_S", 1e6)  # there is never time for a second attempt
    # No connection succeeded, so it is certain that nothing was done.
    for words in (["list"], ["submit", "--branch", "a={}", "--timeout", "0.01"]):
        said = complaint(capsys, 1, "tx", *words, "--url", "http://127.0.0.1:9", "--url", "http://127.0.0.1:10")
        assert "the request was not sent: " in said
        assert "cannot be reached" in said


@pytest.mark.parametrize(
    "url",
    [
        *("nonsense", "127.0.0.1:7400", "ftp://127.0.0.1", "http://", "http://[::1", "http://a:b", "http://a:99999"),
        *("http://a:0", "http://a/?b=c", "http://a b", "http://a/#b", ""),
    ],
)
@pytest.mark.parametrize("words", [["list"], ["show", "c-1-1"], ["abort", "c-1-1"], ["submit", "--branch", "a={}"]])
def test_an_invalid_url_is_rejected(capsys: pytest.CaptureFixture[str], words: list[str], url: str) -> None:
    said = complaint(capsys, 2, "tx", *words, "--url", "http://127.0.0.1:9", "--url", url)
    assert f"--url {url} is not a node's URL" in said


@pytest.mark.parametrize("words", [["up"], ["status"], ["node", "--config", "x"], ["demo"], ["chaos"], ["recover"]])
def test_node_commands_fail_clearly_on_other_operating_systems(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "nodes run on Linux, and this is macOS" in complaint(capsys, 1, *words)


def test_a_tilde_in_a_path_is_expanded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert parser().parse_args(["status", "--data=~/shop"]).data == tmp_path / "shop"


def test_version_and_help(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--version"])
    assert caught.value.code == 0
    assert capsys.readouterr().out.startswith("outlast 0.")
    for words in (["--help"], ["up", "--help"], ["tx", "submit", "--help"]):
        with pytest.raises(SystemExit) as caught:
            main(words)
        assert caught.value.code == 0
        assert "outlast" in capsys.readouterr().out


def test_every_command_runs_something() -> None:
    def runs(of: Any) -> list[Any]:
        inner = [each for action in of._actions if isinstance(action.choices, dict) for each in action.choices.values()]
        return [run for each in inner for run in runs(each)] or [of.get_default("run")]

    found = runs(parser())
    assert len(found) >= 20
    assert all(callable(run) for run in found)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "modules"),
    [(["--version"], set()), (["--help"], set()), (["destroy"], set()), (["node", "--help"], {"serve", "nodes"})],
)
def test_only_the_command_that_is_given_is_loaded(words: list[str], modules: set[str]) -> None:
    code = f"""if 1:
        import sys
        from outlast.cluster.cli import main
        try:
            main({words})
        except SystemExit:
            print("loaded", *(name for name in sys.modules if name.startswith("outlast.cluster.commands.")))
    """
    said = subprocess.run([sys.executable, "-P", "-c", code], check=True, capture_output=True, text=True).stdout
    loaded = {name.rpartition(".")[2] for name in said.splitlines()[-1].split()[1:]}
    assert loaded == {"options", "terminal", *modules}


def test_nodes_participants_and_everyday_commands_do_not_import_the_certificate_parser() -> None:
    code = """if 1:
        import sys
        import outlast.cluster.commands.local, outlast.cluster.commands.serve, outlast.cluster.commands.tx
        import outlast.coordinator.__main__, outlast.participants.shop.__main__
        print("cryptography.x509" in sys.modules)
        outlast.coordinator.tls.UNREADABLE
        print("cryptography.x509" in sys.modules)
    """
    said = subprocess.run([sys.executable, "-P", "-c", code], check=True, capture_output=True, text=True).stdout
    assert said.split() == ["False", "True"]


# ------------------------------------------------------------------------------------------------ tx, against a fake


TXN: dict[str, Any] = {
    "gid": "c-1-1",
    "state": "committing",
    "decision": "commit",
    "reason": None,
    "epoch": 1,
    "branches": [{"branch": "a", "participant": "a", "state": "committing", "reason": None, "result": 7}],
    "started_at": "2026-01-01T00:00:00.000Z",
    "decided_at": "2026-01-01T00:00:00.010Z",
    "ended_at": None,
}
ABORTED = TXN | {
    "state": "aborting",
    "decision": "abort",
    "branches": [{"branch": "a", "participant": "a", "state": "refused", "reason": "out_of_stock"}],
}
ACTIVE = TXN | {
    "state": "active",
    "decision": None,
    "decided_at": None,
    "branches": [{"branch": "a", "participant": "a", "state": "active", "reason": None}],
}
UNDECIDED = TXN | {"state": "preparing", "decision": None, "decided_at": None}


class FakeNode:
    """Answers with what it was given, in turn, and keeps what it was asked."""

    def __init__(self) -> None:
        self.answers: list[tuple[int, Any]] = []
        self.asked: list[tuple[str, str, dict[str, str], Any]] = []

    async def handle(self, request: web.Request) -> web.Response:
        body = await request.read()
        self.asked.append((request.method, request.path_qs, dict(request.headers), json_value(body) if body else None))
        status, answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        headers = {"Retry-After": "0"} if status == 503 else {}
        return web.Response(body=json_bytes(answer), content_type="application/json", status=status, headers=headers)


@pytest.fixture
async def fake() -> AsyncIterator[tuple[FakeNode, str]]:
    node = FakeNode()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", node.handle)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield node, f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


Tx = Callable[..., Any]


@pytest.fixture
def tx(fake: tuple[FakeNode, str], capsys: pytest.CaptureFixture[str]) -> Tx:
    """Runs a command against the fake, `outlast tx` unless another is named, on a thread: it has a loop of its own."""
    import asyncio

    async def run(*words: str, command: str = "tx") -> tuple[int, str, str]:
        status = await asyncio.to_thread(main, [command, *words, "--url", fake[1]])
        captured = capsys.readouterr()
        return status, captured.out, captured.err

    return run


@pytest.mark.parametrize(
    ("answer", "words", "status", "says"),
    [
        ((200, TXN), [], 0, ""),
        ((200, ABORTED), [], 1, "c-1-1 aborted: a: out_of_stock"),
        ((202, UNDECIDED), [], 3, "still preparing"),
        ((200, UNDECIDED), ["--wait", "none"], 0, ""),
        ((202, TXN), ["--wait", "ended"], 3, "still committing"),
        ((422, {"title": "Invalid", "detail": "participant 'a' is not registered"}), [], 1, "'a' is not registered"),
        ((500, "oops"), [], 3, "status 500"),
        ((500, {"code": "internal", "detail": "The request may have taken effect"}), [], 3, "may have taken effect"),
    ],
)
async def test_submit_reports_each_answer_with_its_exit_status(
    fake: tuple[FakeNode, str], tx: Tx, answer: tuple[int, Any], words: list[str], status: int, says: str
) -> None:
    fake[0].answers = [answer]
    got, _, stderr = await tx("submit", "--branch", 'a={"n":1}', *words)
    assert got == status
    assert says in stderr
    assert "Traceback" not in stderr


@pytest.mark.parametrize("words", [("show", "c-1-1"), ("submit", "--branch", "a=1")])
async def test_control_characters_in_untrusted_text_are_escaped(
    fake: tuple[FakeNode, str], tx: Tx, words: tuple[str, ...]
) -> None:
    """A participant's reason could clear the screen, or write over the line that says "aborted"."""
    refused = TXN["branches"][0] | {"state": "refused", "reason": "sold\x1b[2J out\r \x9b1m\r\n\u202e ü"}
    refused["result"] = "für \x9b1m"
    fake[0].answers = [(200, ABORTED | {"branches": [refused]})]
    _, stdout, stderr = await tx(*words)
    said = stdout + stderr
    assert "sold\\x1b[2J out\\r \\x9b1m\\r\\n\\u202e ü" in said
    assert '"für \\x9b1m"' in said or words[0] == "submit"
    assert not set(said) & {"\x1b", "\r", "\x9b"}


def test_characters_that_the_terminal_cannot_encode_are_escaped() -> None:
    terminal = io.TextIOWrapper(io.BytesIO(), "latin-1", write_through=True)
    Plain(terminal).write("für \u2014 \ud800")
    assert terminal.buffer.getvalue() == b"f\xfcr \\u2014 \\ud800"


async def test_submit_sends_what_it_was_told(fake: tuple[FakeNode, str], tx: Tx) -> None:
    # A node that has no leader yet is asked again, under the same key.
    fake[0].answers = [(503, {"detail": "no leader"}), (200, TXN)]
    words = ["--branch", 'a={"n":1}', "--branch", "b=null", "--key", "k", "--timeout", "3", "--wait", "ended", "--json"]
    status, stdout, _ = await tx("submit", *words)
    assert status == 0
    assert json.loads(stdout) == TXN
    assert len(fake[0].asked) == 2
    for method, path, headers, body in fake[0].asked:
        assert (method, path, headers["Idempotency-Key"]) == ("POST", "/v1/transactions", "k")
        assert body == {
            "branches": [{"participant": "a", "payload": {"n": 1}}, {"participant": "b", "payload": None}],
            "timeout_s": 3.0,
            "wait": "ended",
        }


async def test_numbers_keep_every_digit_in_requests_and_output(
    fake: tuple[FakeNode, str], tx: Tx, tmp_path: Path
) -> None:
    number = "12345678901234567.89"
    fake[0].answers = [(200, {**TXN, "branches": [{**TXN["branches"][0], "result": json_value(number)}]})]
    file = tmp_path / "body.json"
    file.write_text(f'{{"branches":[{{"participant":"a","payload":{number}}}]}}')
    for words in (["--branch", f"a={number}"], ["--file", str(file)], ["--file", str(file), "--json"]):
        status, stdout, _ = await tx("submit", *words)
        assert status == 0
        assert number in stdout
        assert str(fake[0].asked[-1][3]["branches"][0]["payload"]) == number


async def test_a_field_that_is_given_twice_is_named(fake: tuple[FakeNode, str], tx: Tx, tmp_path: Path) -> None:
    file = tmp_path / "body.json"
    file.write_text('{"branches":[],"branches":[]}')
    assert await tx("submit", "--file", str(file)) == (2, "", f"outlast: {file}: the field 'branches' is given twice\n")
    status, _, stderr = await tx("submit", "--branch", 'a={"n":1,"n":2}')
    assert (status, stderr) == (2, "outlast: --branch a: the field 'n' is given twice\n")
    assert fake[0].asked == []


async def test_submit_reads_stdin(fake: tuple[FakeNode, str], tx: Tx, monkeypatch: pytest.MonkeyPatch) -> None:
    fake[0].answers = [(200, TXN)]
    monkeypatch.setattr("sys.stdin", io.StringIO('{"branches": []}'))
    assert (await tx("submit", "--file", "-"))[0] == 0
    assert fake[0].asked[0][3] == {"branches": []}
    for text in ("[]", "{"):
        monkeypatch.setattr("sys.stdin", io.StringIO(text))
        assert (await tx("submit", "--file", "-"))[0] == 2


@pytest.mark.parametrize("state", ["running", "done"])
async def test_aborting_an_unhandled_event_points_to_give_up(fake: tuple[FakeNode, str], tx: Tx, state: str) -> None:
    branches = [
        {"branch": "placed", "participant": "mail", "state": state, "reason": None},
        {"branch": "outlast.delivered", "participant": "shop", "state": "waiting", "reason": None},
    ]
    fake[0].answers = [(200, TXN | {"key": "event/order-17/1/mail", "branches": branches})]
    status, _, stderr = await tx("abort", "c-1-1")
    assert status == 1
    assert "decided already" in stderr
    assert ("tx give-up --participant=mail --topic=placed --key=order-17" in stderr) == (state == "running")


async def test_show_list_abort(fake: tuple[FakeNode, str], tx: Tx) -> None:
    fake[0].answers = [(200, TXN)]
    status, stdout, _ = await tx("show", "c-1-1", "--wait", "decided")
    assert status == 0
    assert "c-1-1  committing" in stdout
    assert "a                    committing  7" in stdout
    status, _, stderr = await tx("abort", "c-1-1")
    assert status == 1
    assert "was decided already" in stderr
    fake[0].answers = [(200, ABORTED | {"reason": "requested by a client"})]
    status, stdout, _ = await tx("abort", "c-1-1")
    assert status == 0
    assert "reason: requested by a client" in stdout
    fake[0].answers = [(200, {"transactions": [TXN], "next": "c-1-0"})]
    status, stdout, _ = await tx("list", "--state", "committing", "--limit", "1")
    assert status == 0
    assert stdout.startswith("c-1-1 ")
    assert stdout.endswith("--after c-1-0\n")
    assert [path for _, path, _, _ in fake[0].asked] == [
        "/v1/transactions/c-1-1?wait=decided",
        "/v1/transactions/c-1-1/abort",
        "/v1/transactions/c-1-1/abort",
        "/v1/transactions?state=committing&results=false&limit=1",
    ]


SAGA = UNDECIDED | {"protocol": "saga", "expires_at": "2026-01-02T00:00:00.000Z"}


@pytest.mark.parametrize("named", ['"timeout_s":86400,', ""])
async def test_a_saga_is_started_and_then_polled(
    fake: tuple[FakeNode, str], tx: Tx, tmp_path: Path, named: str
) -> None:
    """Its command may wait for days, and must not take a node that hangs for one that waits.

    Where the saga names no timeout, the node says how long it has.
    """
    file = tmp_path / "saga.json"
    file.write_text('{"protocol":"saga",' + named + '"branches":[{"participant":"a"}]}')
    fake[0].answers = [(202, SAGA), (202, SAGA), (503, {"detail": "no leader"}), (200, SAGA | {"decision": "commit"})]
    status, _, stderr = await tx("submit", "--file", str(file), "--wait", "ended")
    assert (status, stderr) == (0, "outlast: c-1-1 has started; waiting for its outcome\n")
    assert [(method, path) for method, path, _, _ in fake[0].asked] == [
        ("POST", "/v1/transactions"),
        *[("GET", "/v1/transactions/c-1-1?wait=ended")] * 3,
    ]
    assert [headers["Outlast-Wait-Ms"] for _, _, headers, _ in fake[0].asked] == ["0", "30000", "30000", "30000"]


@pytest.mark.slow
async def test_a_long_wait_prints_the_gid_and_the_key_to_retry_with(fake: tuple[FakeNode, str], tx: Tx) -> None:
    fake[0].answers = [(202, UNDECIDED), (200, TXN)]
    status, stdout, stderr = await tx("submit", "--branch", "a=1", "--timeout", "60", "--json")
    assert (status, json.loads(stdout), stderr) == (0, TXN, "outlast: c-1-1 has started; waiting for its outcome\n")
    assert [headers["Outlast-Wait-Ms"] for _, _, headers, _ in fake[0].asked] == ["2000", "30000"]
    fake[0].answers = [(503, {"detail": "not known", "code": "unknown"})]
    status, _, stderr = await tx("submit", "--branch", "a=1", "--timeout", "0.1", "--key", "order 7")
    assert (status, "retry with --key 'order 7', which prevents a duplicate" in stderr) == (3, True)


async def test_a_cancelled_saga_says_what_happens_to_it(fake: tuple[FakeNode, str], tx: Tx) -> None:
    fake[0].answers = [(200, SAGA | {"state": "aborting", "decision": "abort"})]
    status, stdout, _ = await tx("abort", "c-1-1")
    assert (status, stdout.splitlines()[-1]) == (
        0,
        "cancelled: the completed steps are being compensated in reverse order",
    )
    fake[0].answers = [(202, SAGA | {"closing": "requested by a client"})]
    status, stdout, stderr = await tx("abort", "c-1-1")
    assert status == 3
    assert "will be compensated unless its pivot is done: requested by a client" in stdout
    assert "the cluster is asking the participant whether the pivot is done" in stderr


async def test_a_step_is_completed(fake: tuple[FakeNode, str], tx: Tx) -> None:
    fake[0].answers = [(200, SAGA)]
    assert (await tx("complete", "c-1-1", "a", "--result", '{"tracking":"T-17"}'))[0] == 0
    assert (await tx("complete", "c-1-1", "a"))[0] == 0
    assert (await tx("complete", "c-1-1", "a", "--refused", "no courier"))[0] == 0
    assert {(method, path) for method, path, _, _ in fake[0].asked} == {
        ("POST", "/v1/transactions/c-1-1/branches/a/complete")
    }
    assert [body for *_, body in fake[0].asked] == [{"result": {"tracking": "T-17"}}, {}, {"refused": "no courier"}]
    status, _, stderr = await tx("complete", "c-1-1", "a", "--result", "T-17")
    assert status == 2
    assert "--result: the result is not JSON" in stderr
    fake[0].answers = [(409, {"detail": "a of c-1-1 cannot be completed: it is done already"})]
    status, _, stderr = await tx("complete", "c-1-1", "a")
    assert (status, "it is done already" in stderr) == (1, True)


@pytest.mark.parametrize(("reachable", "owed", "warns"), [(False, 1, True), (False, 0, False), (True, 1, False)])
async def test_a_list_of_approvals_warns_if_a_participant_is_down(fake, tx, reachable, owed, warns):
    desk = {"name": "desk", "url": "http://127.0.0.1:1", "reachable": reachable, "owed": owed, "trouble": None}
    fake[0].answers = [(200, {"transactions": [], "next": None}), (200, {"participants": [desk]})]
    status, stdout, stderr = await tx("list", "--state", "started")
    assert (status, stdout, "participants are down: desk" in stderr) == (0, "", warns)


async def test_a_signed_link_names_the_node_that_responded(fake, capsys):
    fake[0].answers = [(200, {"path": "/v1/x", "page": "/#/x", "until": "2026-01-31T12:00:00.000Z"})]
    urls = ["--url", f"http://127.0.0.1:{free_ports(1)[0]}", "--url", fake[1]]
    assert await asyncio.to_thread(main, ["tx", "address", "c-1-1", "a", *urls]) == 0
    assert capsys.readouterr().out.startswith(f"{fake[1]}/v1/x")


async def test_the_signed_link_of_a_step_is_printed_in_full(fake: tuple[FakeNode, str], tx: Tx) -> None:
    made = {"path": "/v1/x?until=5&proof=ab", "page": "/#/complete/c-1-1/a/5/ab", "until": "2026-01-31T12:00:00.000Z"}
    fake[0].answers = [(200, made)]
    status, stdout, _ = await tx("address", "c-1-1", "a", "--valid", "3d")
    assert (status, [line.split()[0] for line in stdout.splitlines()]) == (
        0,
        [fake[1] + made["path"], fake[1] + made["page"]],
    )
    status, stdout, _ = await tx("address", "c-1-1", "a", "--json")
    assert (status, json.loads(stdout)) == (0, made)
    assert [(path, body) for _, path, _, body in fake[0].asked] == [
        ("/v1/transactions/c-1-1/branches/a/address", {"valid_s": seconds}) for seconds in (3 * 86_400, 86_400)
    ]
    fake[0].answers = [(200, made | {"url": "https://shop.example/approve" + made["page"]})]
    printed = (await tx("address", "c-1-1", "a"))[1].split()[:2]
    assert printed == ["https://shop.example/approve" + made[name] for name in ("path", "page")]
    fake[0].answers = [(404, {"detail": "c-1-1 has no step 'a'"})]
    assert (await tx("address", "c-1-1", "a"))[0] == 1


@pytest.mark.parametrize(
    ("more", "says"),
    [
        (
            {"state": "done", "done_at": "2026-01-31T12:00:00.025Z"},
            "12:00:00.004Z  placed  orders > stock  done after 21 ms",
        ),
        ({"state": "done", "done_at": "2026-01-31T12:03:00.004Z"}, "done after 3 min"),
        ({"state": "done"}, "orders > stock  done\n"),
        ({"state": "resolved", "why": "ended by hand"}, "orders > stock  ended by hand\n"),
        ({"state": "due", "due_at": "2026-01-31T12:15:00.000Z"}, "due at 2026-01-31 12:15:00.000Z"),
        (
            {"state": "unheard", "listener": None, "gid": None, "why": "nobody listens to it"},
            ": nobody listens to it\n",
        ),
        ({"state": "sent", "why": "no answer"}, ": no answer  [c-1-1]"),
    ],
)
async def test_a_flow_says_what_became_of_each_event(
    fake: tuple[FakeNode, str], tx: Tx, more: dict[str, Any], says: str
) -> None:
    event = dict.fromkeys(("published_at", "due_at", "done_at", "why"))
    event |= {"topic": "placed", "id": "1", "publisher": "orders", "listener": "stock", "gid": "c-1-1"}
    event |= {"began_at": "2026-01-31T12:00:00.004Z"}
    fake[0].answers = [(200, {"key": "a/7", "events": [event | more], "more": False, "unanswered": []})]
    status, out, err = await tx("a/7", command="flow")
    assert (status, err) == (0, "")
    assert says in out
    assert fake[0].asked[0][1] == "/v1/flows/a%2F7"
    status, out, err = await tx("a/7", "--json", command="flow")
    assert json_value(out)["events"] == [event | more]


@pytest.mark.slow
async def test_a_flow_without_events_or_without_answers_says_so(fake: tuple[FakeNode, str], tx: Tx) -> None:
    found: dict[str, Any] = {"key": "7", "events": [], "more": False, "unanswered": []}
    silent = {**found, "unanswered": [{"participant": "stock", "trouble": "no answer within 1 s"}]}
    problem = {"title": "No leader", "detail": "no node leads"}
    for answer, status, says in (
        ((200, found), 1, "no event with the key 7 is retained"),
        ((200, silent), 3, "stock did not report all of its events: no answer within 1 s"),
        ((404, {"detail": "GET /v1/flows/7"}), 1, "GET /v1/flows/7"),
        ((200, {"transactions": []}), 3, "not an Outlast node"),
        ((503, problem), 3, "no node leads"),
    ):
        fake[0].answers = [answer]
        said = await tx("7", command="flow")
        assert said[0] == status, said
        assert says in said[2]


async def test_list_goes_on_after_short_pages(fake: tuple[FakeNode, str], tx: Tx) -> None:
    pages = [([], "c-1-9"), ([TXN], "c-1-5"), ([TXN, TXN], "c-1-2"), ([], None)]
    fake[0].answers = [(200, {"transactions": rows, "next": after}) for rows, after in pages]
    status, stdout, _ = await tx("list", "--state", "committing", "--limit", "3", "--json")
    assert (status, json.loads(stdout)) == (0, {"transactions": [TXN] * 3, "next": "c-1-2"})
    assert [path.partition("?")[2] for _, path, _, _ in fake[0].asked] == [
        "state=committing&limit=3",
        "state=committing&after=c-1-9&limit=3",
        "state=committing&after=c-1-5&limit=2",
    ]
    status, stdout, _ = await tx("list")
    assert (status, stdout) == (0, "")
    fake[0].answers = [(200, {"transactions": [ACTIVE], "next": None})]
    status, stdout, _ = await tx("list", "--state", "active")
    assert status == 0
    assert stdout.startswith("c-1-1  2pc  active  ")
    assert stdout.endswith("  a active\n")
    # Nobody needs the results there; older software does not know that it can leave them out.
    fake[0].asked = []
    fake[0].answers = [(422, {"code": "unknown_field"}), (200, {"transactions": [TXN], "next": None})]
    assert (await tx("list"))[0] == 0
    assert [path.partition("?")[2] for _, path, _, _ in fake[0].asked] == ["results=false&limit=20", "limit=20"]
    # What does not go on is no list.
    fake[0].asked, fake[0].answers = [], [(200, {"transactions": [], "next": "c-1-1"})]
    status, stdout, stderr = await tx("list", "--state", "aborted")
    assert (status, stdout, len(fake[0].asked)) == (3, "", 2)
    assert "does not advance past c-1-1" in stderr
    # A page that is refused is no end of the list.
    fake[0].answers = [(200, {"transactions": [TXN], "next": "c-1-1"}), (422, {"detail": "no such gid"})]
    status, stdout, stderr = await tx("list")
    assert (status, len(stdout.splitlines())) == (1, 1)
    assert "no such gid" in stderr


async def test_a_long_list_is_fetched_in_pages_of_the_maximum_size(fake: tuple[FakeNode, str], tx: Tx) -> None:
    fake[0].answers = [
        (200, {"transactions": [TXN] * size, "next": f"c-1-{n}"}) for n, size in ((9, 1000), (8, 1000), (7, 500))
    ]
    assert len((await tx("list", "--limit", "2500"))[1].splitlines()) == 2501
    assert [path.partition("limit=")[2] for _, path, _, _ in fake[0].asked] == ["1000", "1000", "500"]


@pytest.mark.parametrize(
    "words", [["--all"], [], ["--since", "14:00"], ["c-1-1", "--all", "--since", "14:00"], ["c-1-1", "--text", "ann"]]
)
async def test_abort_requires_gids_or_a_filter(fake: tuple[FakeNode, str], tx: Tx, words: list[str]) -> None:
    status, stdout, stderr = await tx("abort", "--yes", *words)
    assert (status, stdout, fake[0].asked) == (2, "", [])
    assert "nothing was cancelled: select transactions in one of two ways" in stderr


async def test_abort_all_cancels_nothing_if_an_older_leader_lacks_the_filter(
    fake: tuple[FakeNode, str], tx: Tx
) -> None:
    fake[0].answers = [(422, {"code": "unknown_field", "detail": "the query has no field 'text'"})]
    status, _, stderr = await tx("abort", "--all", "--yes", "--text", "ann/")
    assert (status, "has no field 'text'" in stderr) == (1, True)
    assert fake[0].asked
    assert all(method == "GET" and "text=ann" in path for method, path, _, _ in fake[0].asked)


async def test_abort_all_asks_for_confirmation(
    fake: tuple[FakeNode, str], tx: Tx, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [SAGA | {"gid": f"c-1-{n}", "key": f"ann/{n}"} for n in range(6)]
    found = "6 transactions are undecided: ann/0, ann/1, ann/2, ann/3, ann/4, ..."
    words = ("abort", "--all", "--since", "1h")
    fake[0].answers = [(200, {"transactions": rows, "next": None})]
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    why = "there is no terminal to ask for confirmation: pass --yes"
    assert await tx(*words) == (1, "", f"outlast: nothing was cancelled, because {why}. {found}\n")
    for said in ("", "\n", "n\n"):
        monkeypatch.setattr("sys.stdin", Terminal(said))
        question = f"{found}\nCancel them? [y/N] "
        assert await tx(*words) == (1, "", f"{question}outlast: nothing was cancelled\n")
    assert {method for method, *_ in fake[0].asked} == {"GET"}
    assert "state=undecided&since=" in fake[0].asked[0][1]
    fake[0].answers.append((200, ABORTED))
    monkeypatch.setattr("sys.stdin", Terminal("Y\n"))
    assert (await tx(*words))[:2] == (0, "6 cancelled\n")


class Terminal(io.StringIO):
    """Somebody sits there, and has typed this."""

    def isatty(self) -> bool:
        return True


@pytest.mark.usefixtures("hurried")
async def test_aborting_many_reports_each_result(
    fake: tuple[FakeNode, str], tx: Tx, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.cluster.commands.tx.bulk._AT_ONCE", 1)
    monkeypatch.setattr("outlast.cluster.commands.tx.abort.EACH_WITHIN_S", 5)
    aborted, closing = (200, ABORTED), (202, SAGA | {"closing": "requested by a client"})
    gids = [f"c-1-{n}" for n in range(7)]
    fake[0].answers = [aborted, (503, {"detail": "no leader"}), aborted]
    assert await tx("abort", *gids[:2]) == (0, "2 cancelled\n", "")
    fake[0].answers = [aborted, (200, TXN), closing, (404, {"detail": "there is no c-1-3"}), (503, {"detail": "busy"})]
    status, stdout, _ = await tx("abort", *gids)
    assert status == 3
    assert stdout == (
        "1 cancelled; 1 already committed: c-1-1; 1 refused: c-1-3; 1 not cancelled yet, because the pivot may be "
        "done: c-1-2; 3 unanswered (run this again): c-1-4, c-1-5, c-1-6 (there is no c-1-3; busy)\n"
    )
    fake[0].answers = [aborted, (200, TXN)]
    status, stdout, _ = await tx("abort", *gids[:2], "--json")
    rest = {end: [] for end in ("refused", "closing", "retryable", "unanswered")}
    assert (status, json.loads(stdout)) == (1, {"cancelled": ["c-1-0"], "committed": ["c-1-1"], **rest})


async def test_the_token_is_sent(fake: tuple[FakeNode, str], tx: Tx, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("sesame-sesame-16\n")
    fake[0].answers = [(200, {"transactions": []})]
    assert (await tx("list", "--token-file", str(tmp_path / "token")))[0] == 0
    assert fake[0].asked[0][2]["Authorization"] == "Bearer sesame-sesame-16"


# ------------------------------------------------------------------------------------------------ calls


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each time that a call looks at the clock a second has passed: it tries as often as it has time for, at once."""
    seconds = itertools.count()
    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=lambda: float(next(seconds))))


@pytest.mark.usefixtures("hurried")
async def test_a_call_tries_each_node_in_turn(fake: tuple[FakeNode, str]) -> None:
    fake[0].answers = [(200, "here")]
    async with Caller(["http://127.0.0.1:9", fake[1]]) as caller:
        assert (await caller.anywhere("GET", "/x", within_s=10)).body == "here"
        with pytest.raises(Unreachable):
            await caller.once("GET", "http://127.0.0.1:9/x", within_s=1)
    async with Caller(["http://127.0.0.1:9"]) as caller:
        with pytest.raises(NotConnected, match="cannot be reached"):
            await caller.anywhere("GET", "/x", within_s=5)
    async with Caller([]) as caller:
        with pytest.raises(Unreachable, match="no node"):
            await caller.anywhere("GET", "/x", within_s=5)


async def test_a_url_with_the_wrong_scheme_is_told_the_right_one(fake: tuple[FakeNode, str], tmp_path: Path) -> None:
    """Both ways round: neither end says so by itself."""
    fake[0].answers = [(200, {"transactions": []})]
    wrong = fake[1].replace("http:", "https:")
    async with Caller([wrong]) as caller:
        with pytest.raises(OtherScheme, match=f"{wrong} speaks http, not https: use {fake[1]}"):
            await caller.anywhere("GET", "/x", within_s=60)
    app = web.Application()
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=acceptor(Pki(tmp_path).node("n1"))).start()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    async with Caller([url]) as caller:
        with pytest.raises(OtherScheme, match=f"{url} speaks https, not http: use https://"):
            await caller.anywhere("GET", "/x", within_s=60)
    await runner.cleanup()


@pytest.mark.usefixtures("hurried")
async def test_a_request_that_reached_a_node_has_an_unknown_result(monkeypatch: pytest.MonkeyPatch) -> None:
    """The last try could not connect; an earlier one lost its connection, and with it what became of the request."""
    tries: list[str] = []

    async def once(self: Caller, method: str, url: str, **_: Any) -> Any:
        tries.append(url)
        raise Unreachable("lost") if len(tries) == 1 else NotConnected(f"{url} cannot be reached")

    monkeypatch.setattr(Caller, "once", once)
    async with Caller(["http://127.0.0.1:9"]) as caller:
        with pytest.raises(Unreachable, match="cannot be reached") as caught:
            await caller.anywhere("POST", "/x", within_s=5)
    assert len(tries) > 1
    assert not isinstance(caught.value, NotConnected)


@pytest.mark.usefixtures("hurried")
async def test_the_last_response_is_returned_at_the_deadline(fake: tuple[FakeNode, str]) -> None:
    fake[0].answers = [(503, {"detail": "no leader"})]
    async with Caller([fake[1]]) as caller:
        answer = await caller.anywhere("GET", "/x", within_s=5)
    assert (answer.status, answer.trouble) == (503, "no leader")


@pytest.mark.usefixtures("hurried")
async def test_an_earlier_response_is_reported_when_the_last_attempt_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    tries: list[str] = []

    async def once(self: Caller, method: str, url: str, **_: Any) -> Any:
        tries.append(url)
        if len(tries) == 1:
            return calls.ApiResponse(503, {"detail": "no node leads"})
        raise Unreachable(f"{url} did not answer")

    monkeypatch.setattr(Caller, "once", once)
    async with Caller(["http://127.0.0.1:9"]) as caller:
        with pytest.raises(Unreachable, match="did not answer; a node had responded earlier: no node leads"):
            await caller.anywhere("GET", "/x", within_s=5)


@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize(
    ("first", "later", "is_unknown"),
    [("timeout", "rejection", True), ("rejection", "timeout", True), ("rejection", "rejection", False)],
)
async def test_one_rejected_attempt_does_not_hide_another_that_may_have_committed(
    monkeypatch, first, later, is_unknown
):
    attempts = [first]

    async def once(self, method, url, **_):
        if (attempts.pop() if attempts else later) == "timeout":
            raise Unreachable(f"{url} did not answer")
        return calls.ApiResponse(503, {"code": "no_leader", "detail": "This attempt had no effect"})

    monkeypatch.setattr(Caller, "once", once)
    async with Caller(["http://127.0.0.1:9"]) as caller:
        try:
            message = (await caller.anywhere("POST", "/x", within_s=8)).trouble
        except Unreachable as error:
            message = str(error)
    assert "This attempt had no effect" in message
    assert ("may have taken effect" in message) == is_unknown


async def test_the_caller_honors_retry_after(fake: tuple[FakeNode, str], monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    now_s = 0.0

    async def sleep(delay_s: float) -> None:
        nonlocal now_s
        slept.append(delay_s)
        now_s += delay_s

    monkeypatch.setattr(calls, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=lambda: now_s))
    busy = (429, {"detail": "no room", "retry_after_s": 1.25})
    fake[0].answers = [busy, busy, (200, "here")]
    async with Caller([fake[1], "http://127.0.0.1:9"]) as caller:
        assert (await caller.anywhere("POST", "/x", within_s=10)).body == "here"
        assert len(slept) == 2
        assert all(1.25 <= pause_s <= 1.5 for pause_s in slept)
        fake[0].answers = [busy]
        answer = await caller.anywhere("POST", "/x", within_s=1.0)
    assert (answer.status, answer.retry_after_s) == (429, 1.25)
    assert len(slept) == 2, "it does not wait where that is of no use"


async def test_a_submission_to_an_overloaded_cluster_reports_the_overload(fake: tuple[FakeNode, str], tx: Tx) -> None:
    fake[0].answers = [(429, {"detail": "participant a is slow; no transaction was started", "retry_after_s": 60.0})]
    status, stdout, stderr = await tx("submit", "--branch", "a={}")
    assert (status, stdout) == (1, "")
    assert (
        stderr
        == "outlast: gave up because the cluster is overloaded: participant a is slow; no transaction was started\n"
    )


# ------------------------------------------------------------------------------------------------ keeping watch


async def test_up_reports_a_node_that_exited_before_the_watch_began(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Started:
        nodes, running, services = ("n1", "n2", "n3"), ("n1", "n2"), dict[str, Any]()
        looks = 0

        async def note_deaths(self) -> Running:
            self.looks += 1
            return Running(cluster="c", owner=Identity.mine(), down=self.looks > 1)

    monkeypatch.setattr(local, "_LOOK_S", 0.0)
    await local._keep(Started(), Path("my shop"))
    assert "n3 has exited; restart it with `outlast start n3 --data 'my shop'`" in capsys.readouterr().err


@pytest.mark.slow
def test_no_message_contains_an_unformatted_placeholder() -> None:
    """An f-string that lacks its f."""
    files = set(Path(local.__file__).parents[1].rglob("*.py"))
    for file in files - {Path(project.__file__)}:  # which holds whole programs
        nodes = list(ast.walk(ast.parse(file.read_text())))
        filled = {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        texts = [node.value for node in nodes if isinstance(node, ast.Constant) and id(node) not in filled]
        assert [text for text in texts if re.search(r"\{\w+\(", str(text))] == [], file
