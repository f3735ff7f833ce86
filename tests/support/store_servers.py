"""Private servers of data stores, for tests that need Redis or MongoDB."""

import shutil
import socket
import subprocess
from contextlib import contextmanager
from types import MappingProxyType

import redis

from outlast.cluster.local.ports import HOST, free_ports
from tests.support.programs import required
from tests.support.waiting import wait_until


class Server:
    """A private server on loopback. `kill` sends SIGKILL."""

    def __init__(self, directory):
        self.directory, (self.port,) = directory, free_ports(1)
        self._process = None

    def start(self):
        with (self.directory / "server.log").open("ab") as log:
            self._process = subprocess.Popen(self.command(), cwd=self.directory, stdout=log, stderr=log)
        wait_until(self._listens, "the server listens", within_s=120)

    def _listens(self):
        assert self._process.poll() is None, (self.directory / "server.log").read_text()[-2000:]
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    @contextmanager
    def running(self):
        try:
            self.start()
            with self.connect() as self.client:
                yield self
        finally:
            self.kill()
            shutil.rmtree(self.directory)


class RedisServer(Server):
    settings = MappingProxyType({})

    @property
    def url(self):
        return f"redis://{HOST}:{self.port}"

    def command(self):
        options = [word for name, value in self.settings.items() for word in (f"--{name}", value)]
        return [required("redis-server", package="redis-server"), "--bind", HOST, "--port", str(self.port), *options]

    def connect(self):
        return redis.Redis.from_url(self.url)
