"""Connects Django to the row locks of prepared branches on SQLite."""

from collections.abc import Callable
from functools import cache
from typing import Any

from django.db import IntegrityError, OperationalError
from django.db.models.sql.compiler import SQLCompiler

from ..sqlite.for_update import key_label, warn_of_unlocked_rows
from ..sqlite.schema import GUARD_MESSAGE


def enable_select_for_update(wrapper: Any) -> None:
    """Makes `select_for_update` lock rows on a connection that is a branch. See `sqlite.for_update`."""
    compiler = wrapper.ops.compiler
    wrapper.ops.compiler = lambda name: _with_locking(compiler(name)) if name == "SQLCompiler" else compiler(name)


@cache
def _with_locking(compiler: type) -> type:
    """Keeps the behavior of a custom backend's compiler."""
    return type(compiler.__name__, (_LockingCompiler, compiler), {})


class _LockingCompiler(SQLCompiler):  # type: ignore[misc]  # Django has no type annotations
    """Appends the primary keys of the rows to lock to the columns of a query."""

    _is_outermost = False

    def execute_sql(self, *arguments: Any, **options: Any) -> Any:
        self._is_outermost = True
        return super().execute_sql(*arguments, **options)

    def pre_sql_setup(self, *arguments: Any, **options: Any) -> Any:
        # Not `get_extra_select`: Django would remove those columns itself, and miscounts with a composite key.
        extra_columns, *clauses = super().pre_sql_setup(*arguments, **options)
        query = self.query
        if query.select_for_update and not query.explain_info:
            merges_rows = query.distinct or query.group_by is not None or query.combinator
            if self._is_outermost and not merges_rows and not self.qualify:
                extra_columns = [*extra_columns, *self._key_columns()]
            else:
                warn_of_unlocked_rows(query.get_meta().db_table)
            for table in query.extra_tables:
                warn_of_unlocked_rows(table)
        return extra_columns, *clauses

    def _key_columns(self) -> list[Any]:
        chosen, columns = self.get_select_for_update_of_arguments(), []
        for source, (alias, joined) in enumerate(self.query.alias_map.items()):
            qualifier, table = self.quote_name(alias), joined.table_name.strip('"')
            if not self.query.alias_refcount[alias] or (chosen and qualifier not in chosen):
                continue
            names = self.connection.outlast_branch.key_columns(table)
            if not names:
                warn_of_unlocked_rows(table)
            for name in names:
                sql = f"{qualifier}.{self.quote_name(name)}"
                columns.append((None, (sql, ()), key_label(source, table, name)))
        return columns


def translate_lock_errors(execute: Callable[..., Any], *arguments: Any) -> Any:
    """An execute wrapper. SQLite reports a locked row as a violated constraint, which a view takes for a duplicate."""
    try:
        return execute(*arguments)
    except IntegrityError as error:
        if GUARD_MESSAGE in str(error):
            raise OperationalError(*error.args) from error.__cause__
        raise
