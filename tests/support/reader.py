"""Follows a manual page line by line in an empty directory: writes its files and runs its commands, on free ports."""

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from outlast.cluster.local.layout import read_running
from outlast.coordinator.client import SyncClient
from tests import ROOT
from tests.support.waiting import wait_until

PORT = " --port 7001"
NODES = [f"http://127.0.0.1:{port}" for port in (7001, 7002, 7003)]
STEP = re.compile(
    r"(?:`([\w.]+)`:\n\n)?^```\w*\n(.*?)^```$|`(registered as \w+|the shop is open)`", re.MULTILINE | re.DOTALL
)
"""A file with its name, a block of commands, or something to wait for."""


class Reader:
    """Works in `folder`, until its context is left. A command that ends in & goes on in the background."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.urls = NODES
        self.background: list[subprocess.Popen[bytes]] = []
        self.environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
        }

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.end(signal.SIGKILL)
        if (self.folder / ".outlast").exists():
            subprocess.run(["outlast", "down"], cwd=self.folder, env=self.environment, check=True)

    def here(self, text: str) -> str:
        for written, url in zip(NODES, self.urls, strict=True):
            text = text.replace(written, url)
        return text

    def run(self, command: str, *, status: int = 0) -> str:
        words = shlex.split(self.here(command).replace(PORT, ""), comments=True)
        if words[0] == "cd":
            self.folder /= words[1]
            return ""
        if words[0] == "kill":
            self.end(signal.SIGTERM)
            return ""
        if words[-1] == "&":
            with (self.folder / f"{len(self.background)}.txt").open("wb") as out:
                started = subprocess.Popen(words[:-1], cwd=self.folder, env=self.environment, stdout=out, stderr=out)
            self.background.append(started)
            return ""
        done = subprocess.run(
            words, check=False, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=110
        )
        assert done.returncode == status, (command, done.stdout, done.stderr)
        if PORT in command:
            running = read_running(self.folder / ".outlast")
            assert running is not None
            self.urls = [row.url for row in running.nodes]
            self.environment["NODES"] = " ".join(self.urls)
        return done.stdout

    def wait_for(self, text: str) -> None:
        """What has ended no longer says it."""
        running = [number for number, process in enumerate(self.background) if process.poll() is None]
        wait_until(lambda: any(text in (self.folder / f"{number}.txt").read_text() for number in running), text)

    def wait_until_all_have_ended(self) -> None:
        """Commands return at the decision, before the participants have applied it."""
        with SyncClient(self.urls) as client:
            wait_until(lambda: all(txn.ended for txn in client.list()), "all transactions have ended")

    def end(self, number: signal.Signals) -> None:
        for process in self.background:
            process.send_signal(number)
            process.wait(20)
