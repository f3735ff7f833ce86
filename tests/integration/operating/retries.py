"""Retries a command until the cluster accepts it."""

import asyncio

from outlast.cluster.local.cluster import LocalCluster
from tests.integration.operating.commands import outlast
from tests.support.world import PATIENCE_S

_DONE_WITHIN_S = 3 * PATIENCE_S
"""`members add` restarts up to five nodes, one after another."""


async def until_done(cluster: LocalCluster, *words: str) -> None:
    """Repeats `outlast members` until it succeeds. Each failed attempt must give its reason in one line."""
    async with asyncio.timeout(_DONE_WITHIN_S):
        while (done := await outlast("members", *words, "--data", cluster.data, within_s=_DONE_WITHIN_S)).returncode:
            assert done.returncode in (1, 3), done
            # On a slow machine, the command also reports its progress.
            errors = [line for line in done.stderr.splitlines() if not line.endswith(" still starting")]
            assert len(errors) == 1, done
