"""Runs the protocols and faults one after another, so that they do not compete for the CPU."""

import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from outlast.coordinator.client.errors import ClientError

from ....local.process import ProcessTrouble
from .. import run
from ..faults import Fault
from ..jobs import Results
from ..transfers import ALONE
from . import automata, nodes
from .frames import MODULES

PROTOCOLS: Final = (ALONE, *run.PROTOCOLS)


async def measure(
    protocols: Iterable[str], faults: Iterable[Fault], seeds: Sequence[int], tell: Callable[[int, int], None]
) -> Results:
    """Like `jobs.measure`, but with real processes. Raises `ProcessTrouble`."""
    faults, protocols = list(faults), list(protocols)
    # A database that is alone has no protocol, so there is no moment for a fault.
    wanted = [
        (seed, fault, protocol)
        for seed in seeds
        for fault in faults
        for protocol in protocols
        if fault is Fault.NONE or protocol != ALONE
    ]
    outcomes = []
    for done, (seed, fault, protocol) in enumerate(wanted):
        tell(done, len(wanted))
        with tempfile.TemporaryDirectory(prefix="outlast-compare-") as name:
            folder = Path(name)
            try:
                race = automata.race if protocol in (ALONE, *MODULES) else nodes.race
                outcomes.append(await race(protocol, fault, seed, folder))
            except (TimeoutError, ClientError) as error:
                why = f"{protocol}, {fault.value}: {str(error) or 'the run timed out'}"
                raise ProcessTrouble(f"{why}; try again when this machine is less busy") from error
    tell(len(wanted), len(wanted))
    return Results([], outcomes)
