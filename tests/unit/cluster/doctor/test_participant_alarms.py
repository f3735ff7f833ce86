"""The doctor reports a participant that has logged an alarm recently, or whose URL is wrong."""

import logging

from outlast.cluster.doctor import participants
from outlast.cluster.doctor.findings import Report, Status
from tests.unit.participants.server.servers import serving


async def examined(url, *, later_s=0):
    (facts,) = await participants.look([{"name": "stock", "url": url}], token=None, ca=None)
    facts.now += later_s
    report = Report()
    participants.judge(facts, report, cluster="shop", known={}, limit_s=60)
    return report


async def test_an_alarm_is_a_warning_for_an_hour():
    log = logging.getLogger("outlast.participants.calls")
    async with serving() as server:
        log.error("an ordinary error")
        assert (await examined(server.url)).status is Status.WELL
        log.error("ALARM: the first")
        log.error("ALARM: the\nsecond")
        report = await examined(server.url)
        assert [(each.code, each.what) for each in report.findings] == [
            ("participant_alarm", "alarms in its log: 2; the latest is: ALARM: the second")
        ]
        assert report.status is Status.WARNING
        assert (await examined(server.url, later_s=3700)).status is Status.WELL


async def test_a_wrong_path_is_reported_with_the_url_and_the_likely_cause():
    async with serving() as server:
        (unseen,) = (await examined(f"{server.url}/wrong")).unseen
        assert f"GET {server.url}/wrong/branches returned HTTP 404" in unseen.why
        assert "mount path, such as /outlast" in unseen.why
