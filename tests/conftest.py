"""Fixtures for all tests; what they are made of is in `tests.support`. And which tests must be asked for."""

import gc
import os
from collections.abc import AsyncIterator, Generator
from typing import Final

import pytest
from hypothesis import HealthCheck, settings

from outlast.cluster.local import ports
from outlast.participants import tracebacks
from outlast.participants.null import NullManager
from outlast.participants.server import Participant, start
from tests import fuzz
from tests.support import fixed_examples, system_cas
from tests.support.late_callers import close_late_callers
from tests.support.names import leading
from tests.support.nodes import RunningNode, running
from tests.support.participants import HANG_UP_TURNS, ScriptedParticipant
from tests.support.waiting import turns

pytest_plugins = ["tests.support.reporting"]
# Some test files load this module as a plugin, and others import it first.
pytest.register_assert_rewrite("tests.support.event_databases")

ASKED_FOR_BY: Final = {"long": "OUTLAST_LONG", "older": "OUTLAST_OLDER"}
"""Markers of tests that run only if a variable is set. Others are left out: to skip is to say that something lacks."""


settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")  # a busy machine may stand still within any example


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--only-slow-in",
        action="append",
        default=[],
        metavar="DIRECTORY",
        help="in this directory, run only the tests that are marked slow or tools",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Tests that run side by side find ports of their own: a port is free until whoever asked for it listens there."""
    close_late_callers()
    system_cas.hide()
    if not fuzz.EXAMPLES:
        fixed_examples.ignore_local_constants()
    worker = getattr(config, "workerinput", None)
    if worker is not None:
        number, count = int(worker["workerid"].removeprefix("gw")), worker["workercount"]
        ports._given.update(port for port in range(2**16) if port % count != number)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Spare the garbage collector the modules and test items, which live until the end of the run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    unasked = {mark for mark, variable in ASKED_FOR_BY.items() if not os.environ.get(variable)}
    quick_directories = tuple(f"{directory.rstrip('/')}/" for directory in config.getoption("only_slow_in"))
    selected, left_out = [], []
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        is_quick = item.nodeid.startswith(quick_directories) and marks.isdisjoint({"slow", "tools"})
        (left_out if is_quick or marks & unasked else selected).append(item)
    config.hook.pytest_deselected(items=left_out)
    items[:] = selected


def pytest_runtest_setup() -> None:
    """Tests reuse gids, so a failure in one test would look like the retry of a failure in an earlier one."""
    tracebacks._logged_s.clear()


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """What names lead to, for the test to say."""
    known: dict[str, list[str]] = {}
    leading(known, monkeypatch)
    return known


@pytest.fixture
async def node() -> AsyncIterator[RunningNode]:
    """A node alone on a log in memory."""
    async with running() as node:
        yield node


@pytest.fixture
async def null() -> AsyncIterator[Participant]:
    """A real participant server that votes prepared on everything."""
    participant = await start(NullManager())
    yield participant
    await turns(HANG_UP_TURNS)
    await participant.stop()


@pytest.fixture
async def scripted() -> AsyncIterator[ScriptedParticipant]:
    """A participant that does as it is told."""
    async with ScriptedParticipant() as participant:
        yield participant
