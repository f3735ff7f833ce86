"""Pauses a participant while both its server and a promoted standby accept writes.

Commits on the old primary never reach the promoted server. The participant cannot simply switch, because the promotion
may be a drill (see `timelines`). It therefore uses neither server until an operator has stopped one of them.
"""

import asyncio
import logging
from typing import Final

from .dial import Dialer

_log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 2.0

_CHECKS_TO_RESUME: Final = 3
"""A server that misses a single check may only be slow."""


class SplitBrainWatch:
    """Checks the hosts of `dialer` for a second primary."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._clear_checks = 0

    async def run(self) -> None:
        """Checks periodically, until it is cancelled."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                await self._check()
            except Exception:  # noqa: BLE001  # one failure must not end the protection
                _log.exception("the check for a second primary has failed, and will be repeated")

    async def _check(self) -> None:
        dialer = self._dialer
        survey = await dialer.survey()
        promoted = [each for each in survey.primaries.values() if each and dialer.timelines.is_newer(each)]
        if promoted and any(map(dialer.timelines.is_current, survey.primaries.values())):
            if dialer.paused_because is None:
                _log.error(
                    "ALARM: this participant has paused, because %s. Shut down the server that you do not want to "
                    "keep, and the participant will resume. Commits since the promotion exist only on the old primary "
                    "(`outlast help POSTGRESQL`)",
                    survey.divergence,
                )
            dialer.paused_because, self._clear_checks = survey.divergence, 0
        elif dialer.paused_because is not None:
            self._clear_checks += 1
            if self._clear_checks >= _CHECKS_TO_RESUME:
                _log.warning("this participant is resuming, because it no longer finds two primaries")
                dialer.paused_because = None
        for timeline in promoted:  # even a primary that rejects new connections may still serve its existing ones
            dialer.disconnect_older_than(timeline)
