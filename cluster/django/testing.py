"""A cluster on Django's test databases, and rehearsals in them. Users import these from `outlast.django.testing`."""

import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.base.creation import TEST_DATABASE_PREFIX

from outlast.coordinator.client import TypedBranch
from outlast.coordinator.client.sync import SyncClient
from outlast.participants.calls.running import recorded_alarms
from outlast.participants.django.config import service_configs
from outlast.participants.django.databases import dsn_of
from outlast.participants.django.service import Service
from outlast.participants.django.tables import empty_tables

from ..local import in_process
from ..local import trial as trials
from ..local.settling import SETTLE_WITHIN_S
from .clients import is_testing, replaced_client


@dataclass(frozen=True, slots=True)
class Cluster:
    """A test's cluster. `url` is its only node, and `client` is the client that the project uses during the test.

    Mistakes that a participant only logs as alarms, such as a compensation's write to another database, fail the test.
    """

    url: str
    client: SyncClient
    _alarms: list[str]

    def settle(self, *, within_s: float = SETTLE_WITHIN_S, allow_alarms: bool = False) -> None:
        """Wait until all transactions, sagas and events have finished, as `outlast.testing.settle` does.

        allow_alarms: discards the alarms so far, instead of raising `AssertionError`.
        """
        __tracebackhide__ = True  # pytest shows the line of the test
        in_process.settle(self.url, within_s=within_s)
        if allow_alarms:
            self._alarms.clear()
        _require_no_alarms(self._alarms)


def _require_no_alarms(alarms: list[str]) -> None:
    """Fail the test, because nobody reads the log of a test that passes. Each alarm is reported only once."""
    __tracebackhide__ = True
    if found := alarms.copy():
        del alarms[: len(found)]
        advice = "If this is intended, wait for the work with settle(allow_alarms=True)"
        raise AssertionError("\n  ".join(["the services raised alarms:", *found, advice]))


@contextmanager
def local_cluster() -> Iterator[Cluster]:
    """Run a node and all of the project's services on the test databases, within this process.

    Outlast's tables are emptied before and after, so that no event or lock passes from one test to the next.
    """
    configs = service_configs()
    for config in configs:
        _require_test_database(config.service.using)
    for config in configs:
        empty_tables(config)
    managers = {config.service.name: config.manager(for_tests=True) for config in configs}
    try:
        with recorded_alarms() as alarms, in_process.local_cluster(**managers) as url, replaced_client(url) as client:
            yield Cluster(url, client, alarms)
        _require_no_alarms(alarms)
    finally:
        for config in configs:
            empty_tables(config)


def rehearse(call: TypedBranch[Any], **options: Any) -> None:
    """Run an operation and its compensation in the test database, and fail if any change is left behind.

    call: a call of the operation, such as `book.call(order="a1")`.
    options: `meanwhile`, `but_for` and `may_leave`, as for `outlast.testing.rehearse`.
    """
    __tracebackhide__ = True
    if not isinstance(call, TypedBranch):
        raise TypeError(f"rehearse needs a call of an operation, such as book.call(...), not {call!r:.100}")
    services = {config.service.name: config.service for config in service_configs()}
    if call.participant not in services:
        raise ImproperlyConfigured(f"the service {call.participant} is not in OUTLAST['SERVICES']")
    service = services[call.participant]
    _require_test_database(service.using)
    options.setdefault("left_alone", _left_alone(service))
    trials.rehearse(service.dsn(), service, call, **options)


def trial(service: Service) -> AbstractContextManager[trials.Trial]:
    """Let a test run a service's operations in its test database. All changes are discarded when the block ends."""
    _require_test_database(service.using)
    return trials.trial(service.dsn(), service, left_alone=_left_alone(service))


def _left_alone(service: Service) -> list[str]:
    """The service's `LEAVE_ALONE` setting."""
    configs = [config for config in service_configs() if config.service is service]
    return [table for config in configs for table in config.options.get("LEAVE_ALONE", ())]


def _require_test_database(alias: str) -> None:
    """Refuse a database with real data, and one whose test data is invisible to other connections."""
    connection = connections[alias]
    dsn_of(alias)  # refuses an SQLite database in memory
    name = str(connection.settings_dict["NAME"])
    if not (is_testing() and _is_test_name(name)):
        raise ImproperlyConfigured(
            f"{alias!r} is connected to {name}, which is not a test database. Use the fixture outlast_cluster, or a "
            "TransactionTestCase whose `databases` include the databases of all services"
        )
    if connection.in_atomic_block:
        raise ImproperlyConfigured(
            f"this test runs in a transaction on {alias!r}, so the services cannot see its data. Use the fixture "
            "outlast_cluster, the mark django_db(transaction=True), or TransactionTestCase instead of TestCase"
        )


def _is_test_name(name: str) -> bool:
    """Whether a test runner gave the database this name. `test --parallel` adds a number before a file's extension."""
    chosen = {str(each.settings_dict["TEST"]["NAME"]) for each in connections.all()}
    return name.startswith(TEST_DATABASE_PREFIX) or not chosen.isdisjoint({name, re.sub(r"_\d+(\.\w+)?$", r"\1", name)})
