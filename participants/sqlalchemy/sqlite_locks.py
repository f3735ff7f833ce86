"""Makes `with_for_update` lock rows in `branch.session()` on SQLite. See `sqlite.for_update`."""

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from sqlalchemy import Join, Subquery, TableClause
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.sql.selectable import FromGrouping

from ..sqlite.for_update import key_label, warn_of_unlocked_rows

_AGGREGATE: Final = re.compile(r"\b(?:count|sum|total|avg|min|max|group_concat)\(", re.IGNORECASE)


class LockingCompiler(SQLiteCompiler):
    """Appends the primary keys of the rows to lock to the columns of the outermost query."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._locked_tables: set[str] = set()
        super().__init__(*arguments, **options)

    def _compose_select_body(self, text: str, select: Any, state: Any, columns: Any, froms: Any, *more: Any) -> Any:
        if len(self.stack) == 1:
            columns = [*columns, *self._key_columns(select, columns, froms)]
        return super()._compose_select_body(text, select, state, columns, froms, *more)  # type: ignore[no-untyped-call]

    def for_update_clause(self, select: Any, **_options: Any) -> str:
        """Adds no SQL, but warns of the tables for which the outermost query has no key columns."""
        for table in _table_names(_clause_of(select).of or select.get_final_froms()) - self._locked_tables:
            warn_of_unlocked_rows(table)
        return ""

    def _key_columns(self, select: Any, columns: Iterable[str], froms: Any) -> Iterator[str]:
        for number, source in enumerate(_sources(froms)):
            # For a joined eager load with a limit, the ORM moves the application's query into a subquery.
            inner = source.element if isinstance(source, Subquery) else None
            clause = _clause_of(select) if _clause_of(select) is not None else _clause_of(inner)
            if clause is None or _merges_rows(select) or any(map(_is_aggregate, columns)):
                continue
            for column in source.c:
                base = _base_of(column)
                if base is None or not base.primary_key:
                    continue
                table = base.table.name
                if not clause.of or table in _table_names(clause.of):
                    self._locked_tables.add(table)
                    label = key_label(number, table, base.name, is_shared=clause.read)
                    yield f"{self.process(column)} AS {self.preparer.quote_identifier(label)}"


def _clause_of(select: Any) -> Any:
    return getattr(select, "_for_update_arg", None)


def _merges_rows(select: Any) -> bool:
    return bool(select._distinct or select._group_by_clauses)  # noqa: SLF001  # there are no public accessors


def _is_aggregate(sql: str) -> bool:
    """An aggregate in a scalar subquery or a window function leaves the query's rows as they are."""
    return _AGGREGATE.search(sql.partition("(SELECT ")[0]) is not None and " OVER " not in sql


def _sources(froms: Iterable[Any]) -> Iterator[Any]:
    """The tables, aliases and subqueries of a FROM clause."""
    for each in froms:
        if isinstance(each, Join):
            yield from _sources((each.left, each.right))
        elif isinstance(each, FromGrouping):
            yield from _sources([each.element])
        elif hasattr(each, "c"):  # not a text()
            yield each


def _base_of(column: Any) -> Any:
    """The table's column that a column of an alias or subquery stands for, or None."""
    bases = [each for each in column.base_columns if isinstance(getattr(each, "table", None), TableClause)]
    return bases[0] if len(bases) == 1 else None


def _table_names(elements: Iterable[Any]) -> set[str]:
    """The tables behind some columns or elements of a FROM clause."""
    columns = [column for each in elements for column in getattr(each, "c", [each]) if hasattr(column, "base_columns")]
    return {base.table.name for base in map(_base_of, columns) if base is not None}
