"""Makes `with_for_update` lock rows in `branch.session()` on SQLite. See `sqlite.for_update`."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final

from sqlalchemy import Join, Subquery, TableClause
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.sql.selectable import FromGrouping

from ..sqlite.for_update import key_label, warn_of_unlocked_rows

_AGGREGATE: Final = re.compile(r"\b(?:count|sum|total|avg|min|max|string_agg|\w*group_\w+)\(", re.IGNORECASE)
_DISTINCT: Final = re.compile(r"\bDISTINCT\b", re.IGNORECASE)


class LockingCompiler(SQLiteCompiler):
    """Appends the primary keys of the rows to lock to the columns of the outermost query."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._locked_tables: defaultdict[int, set[str]] = defaultdict(set)
        """For each FOR UPDATE clause, by its `id`, the tables whose keys the outermost query returns."""
        super().__init__(*arguments, **options)

    def _compose_select_body(self, text: str, select: Any, state: Any, columns: Any, froms: Any, *more: Any) -> Any:
        # More columns would change the result of DISTINCT, which can be part of a prefix or of the first column.
        is_distinct = _DISTINCT.search(text.rpartition("SELECT")[2]) or any(map(_DISTINCT.match, columns[:1]))
        if len(self.stack) == 1 and not is_distinct and not _is_grouped(select):
            columns = [*columns, *self._key_columns(select, columns, froms)]
        return super()._compose_select_body(text, select, state, columns, froms, *more)  # type: ignore[no-untyped-call]

    def visit_compound_select(self, cs: Any, *arguments: Any, **options: Any) -> Any:
        """Warns of a union for update, for which SQLAlchemy does not call `for_update_clause`."""
        if _clause_of(cs) is not None:
            warn_of_unlocked_rows("a compound query")
        return super().visit_compound_select(cs, *arguments, **options)  # type: ignore[no-untyped-call]

    def for_update_clause(self, select: Any, **_options: Any) -> str:
        """Adds no SQL, but warns of the tables for which the outermost query has no key columns."""
        clause = _clause_of(select)
        wanted = _table_names(clause.of or ()) or _table_names(select.get_final_froms()) or {"an unknown table"}
        for table in wanted - self._locked_tables[id(clause)]:
            warn_of_unlocked_rows(table)
        return ""

    def _key_columns(self, select: Any, columns: Iterable[str], froms: Any) -> Iterator[str]:
        for number, source in enumerate(_sources(froms)):
            # For a joined eager load with a limit, the ORM moves the application's query into a subquery.
            inner = source.element if isinstance(source, Subquery) else None
            clause = _clause_of(select) if _clause_of(select) is not None else _clause_of(inner)
            if clause is None:
                continue
            chosen = _table_names(clause.of or ())
            has_all_rows = not _is_grouped(inner) and not any(map(_may_aggregate, columns))
            for column in source.c:
                base = _base_of(column)
                if base is None or not base.primary_key or (chosen and base.table.name not in chosen):
                    continue
                if has_all_rows:
                    self._locked_tables[id(clause)].add(base.table.name)
                label = key_label(number, base.table.name, base.name, is_shared=clause.read)
                yield f"{self.process(column)} AS {self.preparer.quote_identifier(label)}"


def _clause_of(select: Any) -> Any:
    return getattr(select, "_for_update_arg", None)


def _is_grouped(select: Any) -> bool:
    return bool(getattr(select, "_group_by_clauses", ()))


def _may_aggregate(sql: str) -> bool:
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
