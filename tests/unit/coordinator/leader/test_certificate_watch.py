"""A node reports certificates that expire while it runs, and does not lead with an expired API certificate."""

import pytest

from outlast.cluster.replication.log import Leadership
from outlast.coordinator.leader.certificate_watch import REPEAT_AFTER_S, CertificateWatch

NOW = 1_800_000_000.0
LATER = NOW + 86_400


class LeadingLog:
    transfers = 0

    def leadership(self):
        return Leadership(term=1, leader="n1", is_leader=True)

    async def transfer(self):
        self.transfers += 1
        return True


@pytest.mark.parametrize(
    ("expiry", "transfers"),
    [
        ({"tls.certificate": NOW}, 1),
        ({"tls.certificate": LATER, "tls.api_certificate": NOW}, 1),
        ({"tls.certificate": NOW, "tls.api_certificate": LATER}, 0),
        ({"tls.certificate": LATER, "participants.ca": NOW}, 0),
    ],
)
async def test_only_the_certificate_of_the_api_ends_leadership(caplog, expiry, transfers):
    log = LeadingLog()
    watch = CertificateWatch(expiry, log)
    await watch.check(NOW - 1)
    assert (caplog.text, log.transfers) == ("", 0)
    await watch.check(NOW)
    assert f"{min(expiry, key=expiry.get)} expired on 2027-01-15 08:00 UTC" in caplog.text
    assert log.transfers == transfers


async def test_the_reaction_repeats_once_a_minute_until_the_certificate_is_replaced(caplog):
    log, expiry = LeadingLog(), {"tls.certificate": NOW}
    watch = CertificateWatch(expiry, log)
    for passed_s, times in ((0, 1), (REPEAT_AFTER_S - 1, 1), (REPEAT_AFTER_S, 2)):
        await watch.check(NOW + passed_s)
        assert (caplog.text.count("expired on"), log.transfers) == (times, times)
    expiry["tls.certificate"] = LATER
    await watch.check(NOW + 5 * REPEAT_AFTER_S)
    assert (caplog.text.count("expired on"), log.transfers) == (2, 2)
