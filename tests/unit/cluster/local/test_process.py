"""Tests how the exit of a process is detected, and how its reason is read from the log."""

import subprocess
import sys

import pytest

from outlast.cluster.local.process import Identity, Process, Program
from tests.support.waiting import wait_until

AT = "2026-11-22 01:47:41,356"
REASON = f"{AT} CRITICAL outlast.coordinator: node n2 is exiting: its log is not here"


@pytest.mark.parametrize(
    ("log", "words"),
    [
        ("", "its log gives no reason"),
        (f"{AT} INFO a: it listens\n{REASON}\n{AT} INFO b: lost the connection to n1\n", REASON),
        (f"{REASON}\nKeyError: 'x'\n", "KeyError: 'x'"),
        (f"{AT} INFO a: it begins\n", "its log gives no reason"),
    ],
    ids=["empty log", "a connection is closed after it", "unhandled exception", "only routine lines"],
)
def test_last_words_finds_the_reason_for_the_exit(tmp_path, log, words):
    (tmp_path / "log.txt").write_text(log)
    assert Process("n2", Program(module="m", arguments=(), log=tmp_path / "log.txt"), owner=None).last_words() == words


async def test_last_words_names_a_fatal_signal_of_the_last_run_only(tmp_path):
    log = tmp_path / "log.txt"
    log.write_text(f"{AT} WARNING a: the disk is slow\n")
    process = Process("n2", Program(module="timeit", arguments=(), log=log), owner=None)
    process.spawn("import signal; signal.pause()")
    await process.kill()
    assert process.last_words() == "it was killed by signal 9"

    process.spawn("raise KeyError('x')")
    await process.gone(within_s=30)
    assert process.last_words() == "KeyError: 'x'"


def test_a_process_is_alive_until_its_last_thread_has_exited():
    """After a kill -9 that may be one that waits for a disk."""
    code = "import ctypes, sys, threading; threading.Thread(target=sys.stdin.read).start(); print(flush=True)"
    ends = "ctypes.CDLL(None).pthread_exit(None)"  # of the first thread alone
    with subprocess.Popen(
        [sys.executable, "-c", f"{code}; {ends}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout.readline()
        identity = Identity.of(child.pid)
        wait_until(lambda: "Z" in identity._states(), "its first thread has ended")
        assert identity.alive
        child.stdin.close()
        wait_until(lambda: not identity.alive, "it has ended")
