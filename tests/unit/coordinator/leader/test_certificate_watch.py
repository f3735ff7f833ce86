"""A node reports certificates that expire while it runs, and gives up leadership only to a node with a valid one."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from outlast.cluster.replication.log import Leadership, Member
from outlast.coordinator.config import split_address
from outlast.coordinator.leader.certificate_watch import (
    PROBE_EVERY_S,
    REPORT_EVERY_S,
    RETRY_TRANSFER_S,
    CertificateWatch,
)
from outlast.coordinator.tls import Tls
from tests.support.certificates import Pki, acceptor, long_ago

NOW = 1_800_000_000.0
LATER = NOW + 86_400
NODES = ("n1", "n2", "n3")


class LeadingLog:
    def __init__(self):
        self.transfers = []
        self.succeeds = True

    def leadership(self):
        return Leadership(term=1, leader="n1", is_leader=True)

    def members(self):
        return dict.fromkeys(NODES, Member(counts=True))

    def reachable(self):
        return frozenset(NODES[1:])

    def joining(self):
        return frozenset()

    async def transfer(self, *, among):
        self.transfers.append(among)
        return self.succeeds


@pytest.fixture
async def watching(tmp_path):
    """Returns the watch of the leader n1, and its log. The other nodes' APIs complete handshakes."""
    pki = Pki(tmp_path)
    leader, *others = pki.cluster(*NODES)
    async with AsyncExitStack() as stack:

        async def watching(expiry, *, also_expired=()):
            for config in others:
                age = {"now": long_ago(), "days": 10} if config.node in also_expired else {}
                context, address = acceptor(pki.node(config.node, **age)), split_address(config.me.api, "api")
                server = await asyncio.start_server(lambda _, writer: writer.close(), *address, ssl=context)
                stack.callback(server.close)
            log = LeadingLog()
            return CertificateWatch(replace(Tls.load(leader), expiry=expiry), log), log

        yield watching


@pytest.mark.parametrize(
    ("expiry", "transfers"),
    [
        ({"tls.certificate": NOW}, 1),
        ({"tls.certificate": LATER, "tls.api_certificate": NOW}, 1),
        ({"tls.certificate": NOW, "tls.api_certificate": LATER}, 0),
        ({"tls.certificate": LATER, "participants.ca": NOW}, 0),
    ],
)
async def test_only_the_certificate_of_the_api_ends_leadership(watching, caplog, expiry, transfers):
    watch, log = await watching(expiry)
    await watch.check(NOW - 1)
    assert ("expired on" in caplog.text, log.transfers) == (False, [])
    await watch.check(NOW)
    assert f"{min(expiry, key=expiry.get)} expired on 2027-01-15 08:00 UTC" in caplog.text
    assert log.transfers == [{"n2", "n3"}] * transfers


@pytest.mark.parametrize(("also_expired", "transfers"), [(["n2"], [{"n3"}]), (["n2", "n3"], [])])
async def test_a_node_with_an_expired_certificate_does_not_take_over(watching, also_expired, transfers):
    watch, log = await watching({"tls.certificate": NOW}, also_expired=also_expired)
    await watch.check(NOW)
    assert log.transfers == transfers


async def test_a_failed_transfer_is_retried_after_a_pause(watching):
    watch, log = await watching({"tls.certificate": NOW})
    log.succeeds = False
    for passed_s, transfers in ((0, 1), (PROBE_EVERY_S, 1), (RETRY_TRANSFER_S, 2)):
        await watch.check(NOW + passed_s)
        assert len(log.transfers) == transfers


async def test_the_error_repeats_once_a_minute_until_the_certificate_is_replaced(watching, caplog):
    expiry = {"tls.certificate": NOW}
    watch, _ = await watching(expiry)
    for passed_s, times in ((0, 1), (REPORT_EVERY_S - 1, 1), (REPORT_EVERY_S, 2)):
        await watch.check(NOW + passed_s)
        assert caplog.text.count("expired on") == times
    expiry["tls.certificate"] = LATER
    await watch.check(NOW + 5 * REPORT_EVERY_S)
    assert caplog.text.count("expired on") == 2
