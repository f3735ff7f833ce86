"""The client of the cluster that the setting `OUTLAST` names, and transactions over several Django connections."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any, cast

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.transaction import TransactionManagementError

from outlast.coordinator.client import Saga
from outlast.coordinator.client.sync import SyncClient
from outlast.coordinator.client.sync_transaction import SyncTransaction
from outlast.participants.calls.write_recognition import is_write
from outlast.participants.django.config import ClusterConfig, cluster_config, service_configs, service_on

from .partial_rollbacks import PartialRollbacks

if TYPE_CHECKING:
    from contextlib import _GeneratorContextManager

_replacements: list[SyncClient] = []
"""The client of the running test's cluster, if there is one."""


class _CurrentClient:
    """Finds the client on each use, as `django.db.connection` does, so that importing it does not bypass tests."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(SyncClient, name):
            raise AttributeError(f"outlast.django.client has no attribute {name!r}")
        if name == "close":
            raise AttributeError("outlast.django.client cannot be closed, because the whole process shares it")
        return getattr(_current(), name)

    def submit(self, branches: Any, **options: Any) -> Any:
        """Like `SyncClient.submit`, but by default a two-phase commit returns only once its changes are visible.

        Django code expects to read its own writes, for example in the next call or after a redirect.
        """
        if not isinstance(branches, Saga) and options.get("protocol") != "saga":
            options.setdefault("wait", "ended")
        return _current().submit(branches, **options)

    @contextmanager
    def transaction(self, *, participants: Sequence[str] = (), **options: Any) -> Iterator[SyncTransaction]:
        """Like `SyncClient.transaction`, but refuses writes to a named service's database until it is enlisted.

        Naming the participants looks as if it made the block atomic, while Django would commit each write by itself.
        """
        with _current().transaction(participants=participants, **options) as transaction, ExitStack() as guards:
            services = [config.service for config in service_configs()] if participants else []
            for alias in {each.using for each in services if each.name in participants}:
                names = [each.name for each in services if each.using == alias]
                guards.enter_context(connections[alias].execute_wrapper(partial(_guard, transaction, alias, names)))
            yield transaction


def _guard(
    transaction: SyncTransaction, alias: str, names: Sequence[str], execute: Callable[..., Any], sql: object, *more: Any
) -> Any:
    """Django's wrapper for the statements of the database `alias`, which belongs to the services `names`."""
    if not any(map(transaction.has_enlisted, names)) and is_write(sql):
        raise TransactionManagementError(
            f"this write to the database {alias!r} would commit outside the transaction, because `participants` does "
            f"not enlist a connection. Use outlast.django.atomic({alias!r}, ...) instead of client.transaction(), or "
            f"write inside `with tx.enlist({names[0]!r}, connections[{alias!r}]):`"
        )
    return execute(sql, *more)


client = cast("SyncClient", _CurrentClient())
"""A `SyncClient` for the project's cluster."""


def _current() -> SyncClient:
    if _replacements:
        return _replacements[-1]
    config = cluster_config()
    if is_testing() and not config.used_by_tests:
        raise ImproperlyConfigured(
            f"this test would call the cluster at {config.nodes[0]}, whose services do not use the test databases. Use "
            "the fixture outlast_cluster, or outlast.django.testing.local_cluster(). If that cluster is meant for "
            "tests, set OUTLAST['TESTS_USE_NODES'] = True"
        )
    return _client_of(config)


@cache
def _client_of(config: ClusterConfig) -> SyncClient:
    return SyncClient(config.nodes, token=config.token, ca=config.ca)


def is_testing() -> bool:
    """Whether Django's test environment is set up, as it is under `manage.py test` and pytest-django."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


@contextmanager
def replaced_client(url: str) -> Iterator[SyncClient]:
    """Direct `client` to another node within the block."""
    with SyncClient([url]) as replacement:
        _replacements.append(replacement)
        try:
            yield replacement
        finally:
            _replacements.remove(replacement)


def atomic(*aliases: str, **options: Any) -> "_GeneratorContextManager[SyncTransaction]":
    """Like `transaction.atomic`, for several databases: the block's changes commit in all of them, or in none.

    options: the arguments of `SyncClient.transaction`, such as `timeout_s`.
    """
    # Checked at once, because a bare `@atomic` would otherwise replace the function with one that does nothing.
    if not aliases or not all(isinstance(alias, str) for alias in aliases):
        raise TypeError("atomic needs the aliases of the databases, as in atomic('default', 'billing')")
    return _atomic(aliases, options)


@contextmanager
def _atomic(aliases: Sequence[str], options: dict[str, Any]) -> Iterator[SyncTransaction]:
    if unknown := [alias for alias in aliases if alias not in connections]:
        raise ImproperlyConfigured(
            f"atomic needs the aliases of databases, but {unknown[0]!r} is not in DATABASES, which has "
            f"{', '.join(map(repr, connections))}"
        )
    configs = {alias: service_on(alias) for alias in aliases}
    for alias in configs:
        if connections[alias].vendor == "sqlite":
            raise ImproperlyConfigured(
                f"the database {alias!r} uses SQLite, which cannot prepare a Django transaction. Move the work to "
                "operations and pass their calls to client.submit(), or use PostgreSQL, MariaDB or MySQL"
            )
    options.setdefault("participants", list(dict.fromkeys(config.service.name for config in configs.values())))
    rollbacks = PartialRollbacks(aliases)
    with ExitStack() as afterwards, _current().transaction(**options) as transaction, ExitStack() as branches:
        for alias, config in configs.items():
            schema = config.schema if connections[alias].vendor == "postgresql" else "public"
            branches.enter_context(transaction.enlist(config.service.name, connections[alias], schema=schema))
        for alias in {*configs, DEFAULT_DB_ALIAS}:
            branches.enter_context(connections[alias].execute_wrapper(rollbacks))
        yield transaction
        afterwards.callback(rollbacks.report, transaction)  # even if a commit hook raises an exception
        for alias in configs:
            _leave_assumed_role(connections[alias])


def _leave_assumed_role(connection: Any) -> None:
    """Switches to the service's role, because the assumed role may lack privileges on Outlast's tables."""
    if connection.vendor == "postgresql" and connection.settings_dict["OPTIONS"].get("assume_role"):
        with connection.cursor() as cursor:
            cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")  # deferred triggers still need the assumed role
            cursor.execute("SET LOCAL role TO DEFAULT")
