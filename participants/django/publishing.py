"""Publishes an event in the current transaction of a Django connection."""

from collections.abc import Sequence
from typing import Any

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections

from ..events.event import Data, Delay, Key, Published, published
from ..lost_tables import names_own_table
from ..prepared.outbox import publication
from .config import service_on
from .lending import branch_of


def publish(topic: str, key: Key, data: Data, *, after_s: Delay = 0.0, using: str | None = None) -> None:
    """Publishes an event, which exists if and only if the current transaction of the database `using` commits.

    Call it from a view, a signal receiver or an operation. Outside a transaction, the event is committed immediately.

    key: the subject of the event, such as an order number. Events with the same key are delivered in order.
    data: the arguments for the handlers of `topic`.
    after_s: the minimum delay before delivery, in seconds or as a `timedelta`.
    using: the alias of the database. It can be left out if only one database has an open transaction, or if the event
        belongs to the default database.

    Raises `ValueError` or `TypeError` for an invalid event, and `ImproperlyConfigured` if no service uses the database.
    """
    alias = using or _current_alias()
    if (branch := branch_of(alias)) is not None:
        branch.publish(topic, key, data, after_s=after_s)
        return
    event = published(topic, key, data, after_s)
    schema = service_on(alias).schema
    connection = connections[alias]
    try:
        with connection.cursor() as cursor:
            cursor.execute(*_insertion(connection, schema, event))
    except DatabaseError as error:
        if names_own_table(str(error)):
            error.add_note(f"If Outlast's tables are missing, run `manage.py migrate --database {alias}`.")
        raise


def _current_alias() -> str:
    """Returns the database of the running operation or the open transaction, so that the event commits with it."""
    for alias in connections:
        if branch_of(alias) is not None:
            return str(alias)
    open_ones = [each.alias for each in connections.all(initialized_only=True) if _is_in_transaction(each)]
    if len(open_ones) > 1:
        raise ValueError(
            f"the databases {' and '.join(map(repr, open_ones))} each have an open transaction: pass `using` to choose "
            "the one that the event commits with"
        )
    return str(open_ones[0] if open_ones else DEFAULT_DB_ALIAS)


def _is_in_transaction(connection: Any) -> bool:
    """Ignores the transactions with which `TestCase` wraps a test, so that tests behave as production does."""
    return any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def _insertion(connection: Any, schema: str, event: Published) -> tuple[str, Sequence[Any] | None]:
    """The statement that inserts the event, and its parameters."""
    if connection.vendor == "sqlite":
        from ..sqlite.outbox import PUBLISH

        return PUBLISH.replace("?", "%s"), event
    if connection.vendor == "postgresql":
        from ..postgres.dialect import dialect as postgres_dialect

        return _without_parameters(publication(postgres_dialect(schema), [event]))
    from ..mariadb.dialect import dialect
    from ..mariadb.flavor import flavor_of

    flavor = flavor_of(connection.mysql_server_info)
    return _without_parameters(publication(dialect(connection.settings_dict["NAME"], lambda: flavor), [event]))


def _without_parameters(sql: str) -> tuple[str, Sequence[Any] | None]:
    """Escapes percent signs, because an execute wrapper such as django-pghistory's may add parameters."""
    return (sql.replace("%", "%%"), ()) if "%" in sql else (sql, None)
