"""Simulated machines on which a test runs the manual's commands as root.

Each has its own network (`networks.py`), and an overlay on the directories that an installation changes, so the real
machine's files stay untouched. A script stands in for `sudo`, and the service of a unit file is started, stopped and
reloaded as systemd would do it.
"""

import configparser
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Final

from tests.support.networks import Network

_OWN: Final = ("etc", "opt", "root", "usr/local", "var/lib")
_PYTHON: Final = Path(sys.base_prefix) / "bin"
_STOPS_WITHIN_S: Final = 30

_BEGIN: Final = """
for own in {own}; do
  mkdir -p upper/$own aside/$own
  mount -t overlay overlay -o lowerdir=/$own,upperdir=$PWD/upper/$own,workdir=$PWD/aside/$own /$own || exit
done
cat hosts >> /etc/hosts
install sudo /usr/local/bin/sudo
echo ready
exec cat
"""

_SUDO: Final = """#!/bin/sh
if [ "$1" = -u ]; then
  user=$2
  shift 2
  exec setpriv --pdeathsig KILL --reuid "$user" --regid "$user" --init-groups "$@"
fi
exec "$@"
"""


class Machine:
    """The host `name` of `network`, with this `folder` for its files.

    hosts: names, and where they lead. image: another machine, whose /opt and /usr/local this one begins with.
    """

    def __init__(
        self, folder: Path, network: Network, name: str, hosts: Mapping[str, str], *, image: Machine | None = None
    ) -> None:
        self.folder, self.name, self._network = folder, name, network
        self.home = folder / "home"
        """Where commands are typed."""
        self.path = f"/usr/local/bin:{_PYTHON}:/usr/sbin:/usr/bin:/sbin:/bin"
        self.log = folder / "log.txt"
        self._service: subprocess.Popen[bytes] | None = None
        self._begun: list[subprocess.Popen[bytes]] = []
        self._exports = ""
        self.home.mkdir(parents=True)
        for own in ("opt", "usr/local") if image is not None else ():
            shutil.copytree(image.folder / "upper" / own, folder / "upper" / own, symlinks=True)
        (folder / "hosts").write_text("".join(f"{address} {host}\n" for host, address in hosts.items()))
        (folder / "sudo").write_text(_SUDO)
        with network.inside(name):
            # It ends with the test, because its input does.
            self._keeper = subprocess.Popen(
                ["unshare", "--mount", "sh", "-c", _BEGIN.format(own=" ".join(_OWN))],
                cwd=folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        assert self._keeper.stdout is not None
        assert self._keeper.stdout.readline() == b"ready\n"

    def begin(self, text: str, *, log: IO[bytes] | int, is_outside: bool = False) -> subprocess.Popen[bytes]:
        """Type these lines, and do not wait for their end. is_outside: on this machine's own network."""
        words = ["nsenter", f"--target={self._keeper.pid}", "--mount", f"--wd={self.home}"]
        words += ["setpriv", "--pdeathsig", "KILL", "bash", "-ec", self._exports + text]
        environment = {"PATH": self.path, "HOME": "/root", "LANG": "C.UTF-8"}
        with self._network.outside() if is_outside else self._network.inside(self.name):
            process = subprocess.Popen(words, env=environment, stdout=log, stderr=subprocess.STDOUT)
        self._begun.append(process)
        return process

    def type(self, text: str) -> str:
        """Type these lines one after the other, and return what they print."""
        said = ""
        for line in text.replace("\\\n", " ").splitlines():
            if line.startswith("sudo systemctl "):
                self._systemctl(line.split()[2])
                continue
            # Packages come from where the test gets its own.
            process = self.begin(line, log=subprocess.PIPE, is_outside="pip install" in line)
            output, _ = process.communicate(timeout=300)
            said += output.decode()
            assert process.returncode == 0, f"{line}\n{said}"
            if line.startswith("export "):
                self._exports += f"{line}\n"
        return said

    # -------------------------------------------------------------------------------------------- its service

    def _systemctl(self, verb: str) -> None:
        unit = configparser.RawConfigParser(strict=False)
        unit.read(self.folder / "upper/etc/systemd/system/outlast.service")
        service = unit["Service"]
        if verb == "reload":
            assert self._service is not None
            self.type(service["ExecReload"].replace("$MAINPID", str(self._service.pid)))
            return
        if verb in ("stop", "restart"):
            assert self._service is not None
            self._service.terminate()
            self._service.wait(_STOPS_WITHIN_S)
        if verb != "stop":
            assert verb in ("enable", "start", "restart"), verb
            user, state = service["User"], f"/var/lib/{service['StateDirectory']}"
            with self.log.open("ab") as log:
                self._service = self.begin(
                    f"install -d -o {user} -g {user} -m {service['StateDirectoryMode']} {state}; cd /\n"
                    f"exec env -i PATH=/usr/bin $(cat {service['EnvironmentFile']}) "
                    f"setpriv --pdeathsig KILL --reuid {user} --regid {user} --init-groups {service['ExecStart']}",
                    log=log,
                )

    def lose_disk(self) -> None:
        """Kill the service, and lose what it has stored."""
        assert self._service is not None
        self._service.kill()
        self._service.wait()
        self.type("rm -r /var/lib/outlast")

    def end(self) -> None:
        """End all that runs there, and let go of what belongs to the machine."""
        for process in self._begun:
            process.terminate()
            process.wait(_STOPS_WITHIN_S)
        self._keeper.communicate()
        shutil.rmtree(self.folder / "upper")
