"""Local clusters choose ports that are free, that no other process has chosen, and that follow `--port`."""

import random
import subprocess
import sys

import pytest

from outlast.cluster.local import ports
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.layout import add_rows, read_layout
from outlast.cluster.local.ports import free_ports, is_free

CHOOSES = """
from outlast.cluster.local.ports import free_ports
print(*free_ports(1), flush=True)
input()
"""


def test_a_port_that_another_process_has_chosen_is_not_chosen_again(monkeypatch):
    command = [sys.executable, "-c", CHOOSES]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        taken = int(other.stdout.readline())
        assert is_free(taken), "nothing listens there yet"
        candidates = iter([taken, *range(10_000, 11_000)])
        monkeypatch.setattr(random.SystemRandom, "randrange", lambda *_: next(candidates))
        monkeypatch.setattr(ports, "_given", set())
        assert free_ports(1) != [taken]

        # Without the reservation, both processes get the same port.
        candidates = iter([taken])
        monkeypatch.setattr(ports, "_reserve", lambda _: True)
        assert free_ports(1) == [taken]
        other.communicate("\n")


@pytest.mark.parametrize("is_taken", [False, True])
def test_added_nodes_continue_the_chosen_port_range_if_it_has_room(tmp_path, monkeypatch, is_taken):
    monkeypatch.setattr(ports, "is_free", lambda port: not (is_taken and port == 7008))
    LocalCluster(tmp_path, port=7001).lay_out()
    add_rows(tmp_path, ["n4", "n5"])
    added = [address for config in read_layout(tmp_path)[3:] for address in (config.me.api, config.me.raft)]
    following = [f"127.0.0.1:{port}" for port in range(7007, 7011)]
    assert set(added).isdisjoint(following) if is_taken else added == following
