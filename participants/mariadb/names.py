"""Builds and parses the XA names of branches, and builds the statements that insert their markers. No driver, no I/O.

XA RECOVER lists the branches of all databases on a server, and reports only their names. So the name holds everything
that a restarted participant needs to know about a branch:

    gtrid   <gid>_<database>_<connection>     the gid begins with the cluster; <database> is a 7-character hash
    bqual   <branch>

The connection id matters because no other connection can finish a prepared branch while the one that prepared it is
open. The format id is left at 1, because MariaDB does not distinguish branches by it. Names use only characters that XA
RECOVER prints unescaped.

An application that prepares a branch on its own connection (see `application`) runs:

    SELECT DATABASE(), CONNECTION_ID()
    XA START <xid>; <its own work>
    <marker_statement(gid, branch)>         fails if the branch was aborted or has ended
    XA END <xid>; XA PREPARE <xid>          and then disconnects, so that the branch can be finished
"""

import base64
import hashlib
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId
from ..prepared.database import NUMBER_LIMIT

NAME_LIMIT_BYTES: Final = 64
"""MariaDB's maximum length of a gtrid, and of a bqual."""

_CONNECTION_LIMIT: Final = 2**32
"""The exclusive upper bound of connection ids."""

_TAG_CHARS: Final = 7
_PLAIN: Final = re.compile(rb"[A-Za-z0-9 ._-]*")
_HARMLESS: Final = re.compile(rb"[ !\"#$&(-\[\]-~]*")
"""Text that needs no escaping within quotes, even in a statement with parameters. Most JSON qualifies."""
_GTRID: Final = re.compile(r"([a-z0-9-]+)_([a-z2-7]{7})_(0|[1-9][0-9]{0,9})", re.ASCII)


class Xid(NamedTuple):
    """The name of an XA transaction."""

    gtrid: bytes
    bqual: bytes

    @property
    def sql(self) -> str:
        """The name in the syntax of XA statements."""
        return _sql(self)


@lru_cache(maxsize=8192)
def _sql(xid: Xid) -> str:
    return f"{_quoted(xid.gtrid)},{_quoted(xid.bqual)}"


class Named(NamedTuple):
    """The parts of the name of a prepared branch. `owner`: the id of the connection that has prepared it."""

    key: BranchId
    owner: int


@lru_cache(maxsize=64)
def database_tag(database: str) -> str:
    """Returns a short hash that represents the database in XA names, which have no room for its full name."""
    digest = hashlib.sha256(database.encode()).digest()
    return base64.b32encode(digest).decode().lower()[:_TAG_CHARS]


@lru_cache(maxsize=8192)
def unfit(gid: Gid, branch: str) -> str | None:
    """Returns the reason why a branch cannot have this name, or None if it can."""
    if gid.number >= NUMBER_LIMIT:
        return "unfit_gid: its epoch is too large for Outlast's tables"
    try:
        too_long = len(branch.encode()) > NAME_LIMIT_BYTES
    except UnicodeEncodeError:
        return "unfit_branch: its name is not valid Unicode"
    return f"unfit_branch: its name needs more than {NAME_LIMIT_BYTES} bytes" if too_long else None


def xid_of(gid: str, branch: str, *, database: str, connection: int) -> Xid:
    """Returns the XA name of a branch that `connection` prepares. Raises `ValueError` for an unusable name or id."""
    parsed = Gid.parse(gid)
    if parsed is None:
        raise ValueError(f"{gid!r} is not a gid")
    if (why := unfit(parsed, branch)) is not None:
        raise ValueError(why)
    if not 0 <= connection < _CONNECTION_LIMIT:
        raise ValueError(f"{connection} is not a connection id")
    return Xid(f"{gid}_{database_tag(database)}_{connection}".encode(), branch.encode())


def xid_in(row: Sequence[Any]) -> Xid:
    """Returns the XA name in a row of `Flavor.recover`."""
    _, gtrid_bytes, bqual_bytes, data = row
    raw = data if isinstance(data, bytes) else str(data).encode()
    if len(raw) > int(gtrid_bytes) + int(bqual_bytes):  # CONVERT XID: 0x, and two digits for each byte
        raw = bytes.fromhex(raw[2:].decode())
    return Xid(raw[: int(gtrid_bytes)], raw[int(gtrid_bytes) : int(gtrid_bytes) + int(bqual_bytes)])


def named(xid: Xid, *, database: str) -> Named | None:
    """Parses the name of a branch in `database`.

    Returns None for any other name, including other databases' branches.
    """
    return _read(xid, database_tag(database))


def read_name(xid: Xid) -> Named | None:
    """Parses the name of a branch in any database. Returns None for a name that Outlast did not create."""
    return _read(xid, None)


@lru_cache(maxsize=8192)
def _read(xid: Xid, tag: str | None) -> Named | None:
    try:
        match = _GTRID.fullmatch(xid.gtrid.decode("ascii"))
        branch = xid.bqual.decode()
    except UnicodeDecodeError:
        return None
    if match is None or tag not in (None, match[2]) or Gid.parse(match[1]) is None or not branch:
        return None
    return Named(BranchId(match[1], branch), int(match[3]))


def pattern(gid: str, branch: str, *, database: str) -> str:
    """Returns a LIKE pattern, with ! as the escape, that matches any statement that may prepare the branch."""
    start = _quoted(f"{gid}_{database_tag(database)}_".encode()).removesuffix("'")
    end = f",{_quoted(branch.encode())}"
    return f"%{_escaped(start)}%{_escaped(end)}%"


def marker_insert(
    xid: Xid, gid: Gid, branch: str, result: str | None, *, state: str = "committed", reason: str | None = None
) -> str:
    """Returns the statement that inserts the branch's marker, or a row with another `state`.

    The statement contains the branch's XA name, so that a connection that is blocked in it can be found.

    Below the floor, the statement inserts a null state, which the table rejects: such a branch has ended, and its
    tombstone has been pruned.
    """
    cluster, number, name = text(gid.cluster), gid.number, text(branch)
    return (
        f"INSERT /* {xid.sql} */ INTO outlast_branches(cluster, number, branch, state, result, reason)"  # noqa: S608
        f" SELECT {cluster}, {number}, {name}, IF(EXISTS(SELECT 1 FROM outlast_horizons"
        f" WHERE cluster = {cluster} AND floor > {number}), NULL, '{state}'), {text(result)}, {text(reason)}"
    )


def floor_check(xid: Xid, gid: Gid) -> str:
    """Returns a statement that fails like the marker if the floor has passed the branch, and otherwise does nothing.

    Pruning assumes that a marker's INSERT cannot read an old floor and then stall until the tombstone is gone. Where
    the server has no timeout for an INSERT, this statement follows the marker, and needs no such assumption.
    """
    return (
        f"INSERT /* {xid.sql} */ INTO outlast_branches(cluster, number, branch, state) SELECT '', 0, '', NULL"  # noqa: S608
        f" FROM outlast_horizons WHERE cluster = {text(gid.cluster)} AND floor > {gid.number}"
    )


def marker_statement(gid: str, branch: str, *, database: str, connection: int) -> str:
    """Returns the statement that an application must run last before it prepares. Raises `ValueError` like `xid_of`."""
    parsed = Gid.parse(gid)
    xid = xid_of(gid, branch, database=database, connection=connection)
    assert parsed is not None, "xid_of checks it"
    return marker_insert(xid, parsed, branch, None)


def quoted(name: str) -> str:
    """Returns `name` as a SQL identifier."""
    return f"`{name.replace('`', '``')}`"


def text(value: str | None) -> str:
    """Returns `value` as a SQL literal that is valid however the session treats backslashes and quotes."""
    if value is None:
        return "NULL"
    raw = value.encode()
    return f"'{value}'" if _HARMLESS.fullmatch(raw) else f"CONVERT(X'{raw.hex()}' USING utf8mb4)"


def _quoted(raw: bytes) -> str:
    return f"'{raw.decode()}'" if _PLAIN.fullmatch(raw) else f"X'{raw.hex()}'"


def _escaped(part: str) -> str:
    return re.sub(r"([!%_])", r"!\1", part)
