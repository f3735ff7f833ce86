"""Runs the `outlast` command as an operator would."""

import asyncio
import subprocess
import sys

from tests.support.world import PATIENCE_S


async def outlast(*words: object, within_s: float = PATIENCE_S) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-m", "outlast.cluster.cli", *map(str, words)]
    return await asyncio.to_thread(
        subprocess.run, command, check=False, capture_output=True, text=True, timeout=within_s
    )
