"""`outlast participant --reload` restarts on changes, survives broken code, and leaves no process behind."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from outlast.cluster import cli
from outlast.cluster.commands.serve import _source_directories
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes

PATIENCE_S = 90

STOCK = """
import json, os, subprocess
from outlast import Operations

operations = Operations()
helper = subprocess.Popen(["sleep", "600"])
print("loaded", json.dumps([{version}, os.getpid(), helper.pid]), flush=True)
"""


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


class Project:
    def __init__(self, folder):
        self.folder, self._log, self._read = folder, folder / "output.txt", 0

    def save(self, text):
        """Replaces the file at once, as editors do. The time stays, as for two edits within a second."""
        draft = self.folder / "stock.draft"
        draft.write_text(text)
        os.utime(draft, (1_700_000_000, 1_700_000_000))
        draft.replace(self.folder / "stock.py")

    @contextmanager
    def serving(self):
        command = [Path(sys.executable).with_name("outlast"), "participant", "sqlite", "--reload"]
        command += ["--operations", "stock:operations", "--database", "stock.db"]
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        with (
            self._log.open("w") as log,
            subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()

    async def prints(self, pattern):
        def look():
            return re.compile(pattern, re.DOTALL).search(self._log.read_text(), self._read)

        try:
            found = await eventually(look, pattern, within_s=PATIENCE_S, pause_s=0.05)
        except TimeoutError as error:
            error.add_note(self._log.read_text())
            raise
        self._read = found.end()
        return found

    async def serves(self, version):
        """Returns the URL, and the pids of the participant and of its helper."""
        found = await self.prints(rf"loaded (\[{version}, [0-9, ]+\]).*?listening on (\S+)\n")
        return found[2], json.loads(found[1])[1:]


async def ended(pids):
    await eventually(lambda: not any(map(is_running, pids)), "the processes end", within_s=PATIENCE_S, pause_s=0.05)


async def test_the_participant_follows_the_code_through_a_syntax_error(tmp_path):
    project = Project(tmp_path)
    project.save(STOCK.format(version=1))
    with project.serving() as supervisor:
        url, first = await project.serves(1)
        project.save(STOCK.format(version=2))
        await project.prints("restarting, because stock.py changed")
        assert (await project.serves(2))[0] == url
        await ended(first)

        project.save("def broken(:\n")
        await project.prints(r"SyntaxError.*stock\.py, line 1.*waiting for a change")
        project.save(STOCK.format(version=3))
        _, last = await project.serves(3)

        supervisor.send_signal(signal.SIGINT)
        await eventually(lambda: supervisor.poll() is not None, within_s=PATIENCE_S, pause_s=0.05)
        assert supervisor.returncode == 0
        await ended(last)


async def test_a_database_that_had_to_be_created_is_mentioned(tmp_path):
    project = Project(tmp_path)
    project.save(STOCK.format(version=1))
    with project.serving():
        await project.prints("stock.db did not exist, so it was created as a new database")


async def test_nothing_outlives_a_supervisor_that_is_killed(tmp_path):
    project = Project(tmp_path)
    project.save(STOCK.format(version=1))
    with project.serving() as supervisor:
        _, pids = await project.serves(1)
        supervisor.kill()
        await ended(pids)


def test_a_package_outside_the_current_directory_is_watched_without_importing_it(tmp_path, monkeypatch):
    here, package = tmp_path / "here", tmp_path / "elsewhere" / "reloaded_shop"
    here.mkdir()
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("raise SystemExit")
    monkeypatch.chdir(here)
    monkeypatch.syspath_prepend(package.parent)
    assert _source_directories("reloaded_shop.stock:operations") == [here, package]
    assert _source_directories("not_written_yet:operations") == [here]


def test_a_missing_watchfiles_names_the_extra(tmp_path):
    program = f"import sys; sys.modules['watchfiles'] = None; from {cli.__name__} import main; sys.exit(main())"
    arguments = ["participant", "sqlite", "--reload", "--operations", "stock:operations", "--database", "stock.db"]
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, "install outlast[reload]" in done.stderr) == (1, True), done.stderr


async def test_a_package_that_is_moved_into_place_causes_a_restart(tmp_path, tmp_path_factory):
    package = tmp_path_factory.mktemp("package")
    (package / "__init__.py").touch()
    project = Project(tmp_path)
    project.save(STOCK.format(version=1))
    with project.serving():
        await project.serves(1)
        package.rename(tmp_path / "prices")
        assert await project.prints("restarting, because prices")
