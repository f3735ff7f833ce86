"""`outlast participant check` as a command: arguments, confirmation, output, exit statuses and signals."""

import asyncio
import io
import json
import os
import signal
import sys
from decimal import Decimal

import pytest

from outlast.cluster.cli import main, parser
from outlast.cluster.commands.completion import places
from outlast.cluster.conformance.rules import CannotCheck
from outlast.cluster.conformance.target import number_from, output_of
from outlast.cluster.local.in_process import entered
from outlast.cluster.local.ports import HOST, free_ports

from .faulty import TOKEN, Faulty

SAGAS_ONLY = ("prepare",)  # two-phase commit would wait for a deadline


@pytest.fixture
def arguments(tmp_path):
    token = tmp_path / "token"
    token.write_text(TOKEN)
    token.chmod(0o600)
    options = ["--payload", '{"quantity": 1}', "--participant-token-file", str(token)]
    return lambda url, *more: ["participant", "check", url, *options, *more]


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_confirmed_run_shows_progress_and_what_was_not_checked(arguments, capsys, monkeypatch):
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    with entered(Faulty(without=SAGAS_ONLY).serving()) as (participant, _):
        assert main(arguments(participant.url)) == 0
    out, err = capsys.readouterr()
    assert "does real work" in err
    assert "sagas: overlapping messages" in err
    assert "such as a double refund: use --look to give a command that shows them" in out
    assert out.endswith("No rule was broken. Effects on the data were not checked: pass --look.\n")


def test_a_broken_rule_gives_status_1_and_is_in_the_json(arguments, capsys):
    with entered(Faulty("does not record a halt", without=SAGAS_ONLY).serving()) as (participant, _):
        assert main(arguments(participant.url, "--yes", "--json")) == 1
    report = json.loads(capsys.readouterr().out)
    (broken,) = report["broken"]
    assert (broken["rule"], broken["manual"]) == (22, "PARTICIPANT_API.md#rules-for-sagas")
    assert [message.split()[0] for message in broken["cases"][0]["messages"]] == ["halt", "do"]
    assert 22 not in report["passed"]


@pytest.mark.parametrize(("stdin", "error"), [(io.StringIO("y\n"), "pass --yes"), (Terminal("\n"), "cancelled")])
def test_nothing_is_sent_without_confirmation(arguments, capsys, monkeypatch, stdin, error):
    monkeypatch.setattr(sys, "stdin", stdin)
    with entered(Faulty().serving()) as (participant, _):
        assert main(arguments(participant.url)) == 2
    assert error in capsys.readouterr().err
    assert participant.messages == []


@pytest.mark.parametrize(
    ("more", "status", "error"),
    [
        ([], 3, "is the participant running?"),
        (["--payload", "{op: take}"], 2, "--payload is not valid JSON"),
        (["--token-file", "token"], 2, "--token-file needs --as-node"),
    ],
)
def test_errors_name_their_cause(arguments, capsys, more, status, error):
    (port,) = free_ports(1)
    assert main(arguments(f"http://{HOST}:{port}", "--yes", "--timeout", "0.05", *more)) == status
    out, err = capsys.readouterr()
    assert out == ""
    assert error in err


async def test_ctrl_c_aborts_the_prepared_branch_even_if_it_is_pressed_again(arguments):
    participant, aborted, signals = Faulty(), asyncio.Event(), []

    async def interrupt(call, message):
        if call == "prepare" or (call == "abort" and len(signals) == 1):
            signals.append(call)
            process.send_signal(signal.SIGINT)
            if call == "abort":
                return 503, {}
            await aborted.wait()
        aborted.set()
        return None

    participant.on_message = interrupt
    async with participant.serving():
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "outlast.cluster.cli", *arguments(participant.url, "--yes")),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        _, err = await process.communicate()
    assert (process.returncode, signals, participant.prepared) == (130, ["prepare", "abort"], {}), err
    assert [call for call, _ in participant.messages] == ["prepare", "abort", "abort"]


async def test_restart_returns_while_its_server_keeps_running_out_of_reach_of_ctrl_c():
    server = int(await output_of("--restart", "sleep 100 & echo $!", 60))
    try:
        assert os.getsid(server) != os.getsid(0)
    finally:
        os.kill(server, signal.SIGKILL)


async def test_look_reads_a_decimal_number():
    assert await number_from("echo ' 19.90'", 60) == Decimal("19.9")


@pytest.mark.parametrize(
    ("command", "within_s", "error"),
    [
        ("echo count; echo 3", 60, "must print one number"),
        ("echo NaN", 60, "must print one number"),
        ("echo no such table >&2; exit 4", 60, "exit status 4: no such table"),
        ("sleep 60", 0.01, "did not return within"),
    ],
)
async def test_a_failing_look_is_explained(command, within_s, error):
    with pytest.raises(CannotCheck, match=error):
        await number_from(command, within_s)


def test_the_check_is_in_the_help_and_the_completions(capsys):
    with pytest.raises(SystemExit):
        main(["participant", "--help"])
    assert "outlast participant check --help" in capsys.readouterr().out
    assert "--look" in dict(places(parser("participant")))[" participant check"].words
