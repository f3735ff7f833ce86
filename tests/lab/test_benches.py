"""Each bench of the Makefile runs, for a moment. Its figures then say nothing, so missed goals are let pass."""

import subprocess
import sys

import pytest

from tests import ROOT

pytestmark = pytest.mark.tools

BENCHES = {
    "tests.bench": ("--clients=2", "--seconds=0.2", "--rounds=1"),
    "tests.bench.compare": (
        *("--older", str(ROOT), "--rows", "batches", "single", "sqlite", "sagas"),
        *("--clients=2", "--seconds=0.2", "--rounds=1"),
    ),
    "tests.bench.databases": ("--clients=2", "--seconds=0.2", "--rounds=1", "--pairs=mixed"),
    "tests.bench.failover": ("--kills=1", "--large-kills=1", "--silences=1", "--cuts=1", "--transfers=1"),
    "tests.bench.old_age start": ("--ended=1000", "--tail-mb=0.1", "--grow"),
    "tests.bench.old_age soak": ("--minutes=0.1", "--clients=2"),
    # It installs each peer that is named.
    "tests.bench.peers": ("--clients=2", "--seconds=0.2", "--rounds=1", "--peers"),
    "tests.bench.strain": (
        *("--databases=sqlite", "--nodes=1", "--disturb=kill-participant"),
        *("--rate=10", "--warm-up=1", "--seconds=1"),
    ),
}
HEADLINE = ("tests.bench", "tests.bench.databases")


def test_every_benchmark_of_the_makefile_is_listed():
    lines = (ROOT / "Makefile").read_text().splitlines()
    commands = [line.partition(" -m ")[2] for line in lines if " -m tests.bench" in line]
    assert {command.partition(" --")[0] for command in commands} == BENCHES.keys()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "bench", [pytest.param(name, marks=() if name in HEADLINE else pytest.mark.long) for name in BENCHES]
)
def test_each_benchmark_runs(bench):
    command = [sys.executable, "-m", *bench.split(), *BENCHES[bench]]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=390, check=False)
    assert done.returncode in (0, 1), done.stderr
    assert "Traceback" not in done.stderr
