"""Pauses a participant while both its server and a promoted standby accept writes.

Commits on the old primary never reach the promoted server. The participant cannot simply switch, because the promotion
may be a drill (see `timelines`). It therefore uses neither server until an operator has stopped one of them.
"""

import asyncio
import logging
from typing import Final

from .checks import CHOOSE_A_PRIMARY
from .dial import Dialer

_log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 2.0

_CHECKS_IN_A_ROW: Final = 3
"""How many checks a server must miss to count as stopped. A server that misses only one may just be slow."""


class SplitBrainWatch:
    """Checks the hosts of `dialer` for a second primary."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._checks_without_conflict = 0
        self._checks_with_promotion = 0
        self._has_reported_divergence = False
        self._checks_with_separate_primaries = 0

    async def run(self) -> None:
        """Checks periodically, until it is cancelled."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                await self._check()
            except Exception:  # noqa: BLE001  # one failure must not end the protection
                _log.exception("the check for a second primary has failed, and will be retried")

    async def _check(self) -> None:
        dialer = self._dialer
        survey = await dialer.survey()
        promoted = {host: its for host, its in survey.primaries.items() if its and dialer.timelines.is_newer(its)}
        conflicts = [why for host, its in promoted.items() if (why := await dialer.why_not_switch(host, its))]
        self._checks_without_conflict = 0 if conflicts else self._checks_without_conflict + 1
        self._checks_with_promotion = self._checks_with_promotion + 1 if promoted else 0
        if conflicts:
            self._pause(conflicts[0])
        elif dialer.paused_because is not None and self._checks_without_conflict >= _CHECKS_IN_A_ROW:
            _log.warning("this participant is resuming, because it no longer finds two primaries")
            dialer.paused_because = None
        # During a smart shutdown, the old primary rejects new connections, but still commits on its existing ones.
        if conflicts or self._checks_with_promotion >= _CHECKS_IN_A_ROW:
            for timeline in promoted.values():
                dialer.disconnect_older_than(timeline)
        if not promoted:
            self._report_former_primary(survey.divergence)
        self._report_separate_primaries(None if survey.divergence else survey.separate_primaries)

    def _pause(self, why: str) -> None:
        if self._dialer.paused_because is None:
            _log.error(
                "ALARM: this participant has paused, because %s. Each server may have commits that the other lacks. "
                "Shut down the one that you do not want to keep, and the participant will resume (`outlast help "
                "POSTGRESQL`)",
                why,
            )
        self._dialer.paused_because = why

    def _report_former_primary(self, divergence: str | None) -> None:
        """Does not pause, because an old primary that merely reboots after a failover must not cause an outage."""
        if divergence is not None and not self._has_reported_divergence:
            _log.error(
                "ALARM: %s. This participant continues to use the one with the higher timeline. Shut down the other "
                "one, unless the promotion was a mistake (`outlast help POSTGRESQL`)",
                divergence,
            )
        self._has_reported_divergence = divergence is not None

    def _report_separate_primaries(self, conflict: str | None) -> None:
        """Waits for several checks, because one server looks like two if it restarts during a survey."""
        self._checks_with_separate_primaries = self._checks_with_separate_primaries + 1 if conflict else 0
        if self._checks_with_separate_primaries == _CHECKS_IN_A_ROW:
            _log.error(
                "ALARM: %s. This participant may switch between them, and so split its commits. To fix this, %s",
                conflict,
                CHOOSE_A_PRIMARY,
            )
