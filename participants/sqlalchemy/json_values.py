"""Decodes JSON in the results of a session on a PostgreSQL branch.

SQLAlchemy installs JSON codecs on its own connections. On a branch's connection they would also change what
`branch.fetch` returns, so plain JSON columns are decoded after the fetch. Only the driver can find JSON inside other
types: for such a statement, the codecs are installed while it runs.
"""

import json
from collections.abc import Awaitable, Callable
from typing import Any, Final

_JSON_OIDS: Final = frozenset({114, 199, 3802, 3807})
"""PostgreSQL's json, json[], jsonb and jsonb[]. For a domain, the server reports the base type."""
_RECORD_OIDS: Final = frozenset({2249, 2287})
"""record and record[]. The types of their fields are only known from the values."""
_JSONB_VERSION: Final = b"\x01"
"""The first byte of jsonb's binary format."""

_CONTAINS_JSON: Final = """
    WITH RECURSIVE part(oid) AS (
        SELECT pg_catalog.unnest($1::pg_catalog.oid[])
        UNION
        SELECT pg_catalog.unnest(ARRAY[t.typelem, t.typbasetype] || ARRAY(
            SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
        ))
        FROM part JOIN pg_catalog.pg_type t USING (oid)
    )
    SELECT EXISTS (SELECT FROM part WHERE oid IN (114, 3802))
"""


async def decoding_json(connection: Any, prepare: Callable[[], Awaitable[Any]]) -> ColumnDecoder | CodecDecoder:
    """Prepares a statement whose `fetch` decodes JSON, as on a connection that SQLAlchemy has set up itself."""
    prepared = await prepare()
    types = [column.type for column in prepared.get_attributes()]
    custom = [each.oid for each in types if each.kind != "scalar" and each.schema != "pg_catalog"]
    if any(each.oid in _RECORD_OIDS for each in types) or (
        custom and await connection.fetchval(_CONTAINS_JSON, custom)
    ):
        return CodecDecoder(prepared, connection, prepare)
    return ColumnDecoder(prepared)


class ColumnDecoder:
    """A prepared statement whose JSON, if any, is in columns of its own."""

    def __init__(self, prepared: Any) -> None:
        self._prepared = prepared
        columns = enumerate(prepared.get_attributes())
        self._json_columns = {index for index, column in columns if column.type.oid in _JSON_OIDS}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._prepared, name)

    async def fetch(self, *arguments: Any) -> Any:
        """Returns all rows, with JSON columns decoded."""
        rows = await self._prepared.fetch(*arguments)
        if not self._json_columns:
            return rows
        return [
            tuple(_decoded(value) if index in self._json_columns else value for index, value in enumerate(row))
            for row in rows
        ]


def _decoded(value: Any) -> Any:
    """JSON text, NULL, or an array of them with any number of dimensions."""
    if isinstance(value, list):
        return [_decoded(each) for each in value]
    return None if value is None else json.loads(value)


class CodecDecoder:
    """A prepared statement that may have JSON inside other types. Each run empties the connection's statement cache."""

    def __init__(self, prepared: Any, connection: Any, prepare: Callable[[], Awaitable[Any]]) -> None:
        self._prepared, self._connection, self._prepare = prepared, connection, prepare

    def __getattr__(self, name: str) -> Any:
        return getattr(self._prepared, name)

    async def fetch(self, *arguments: Any) -> Any:
        """Returns all rows. Built-in types' codecs change without a query, so this works after an error too."""
        try:
            await self._install("json", b"")
            await self._install("jsonb", _JSONB_VERSION)
            self._prepared = await self._prepare()  # a statement keeps the codecs with which it was prepared
            return await self._prepared.fetch(*arguments)
        finally:
            for name in ("json", "jsonb"):
                await self._connection.reset_type_codec(name, schema="pg_catalog")

    async def _install(self, name: str, prefix: bytes) -> None:
        await self._connection.set_type_codec(
            name,
            schema="pg_catalog",
            format="binary",
            encoder=lambda text: prefix + text.encode(),
            decoder=lambda data: json.loads(data[len(prefix) :]),
        )
