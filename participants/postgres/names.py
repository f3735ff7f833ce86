"""Builds the names of branches in PostgreSQL, and the statements that insert their markers. Pure: no driver, no I/O.

A branch's prepared transaction is named `outlast:<gid>:<branch>`. The prefix marks it as Outlast's, and the gid begins
with the cluster. These names are shared by all databases of a server, and cannot be bind parameters. So they use an
alphabet that needs no quoting: letters, digits and `._-:`, with every other byte written as %XX.

An application that prepares a branch on its own connection (see `outlast.enlisted` in `prepared.manager`) runs:

    BEGIN; <its own work>
    <marker_statement(gid, branch)>         fails when the branch was aborted, or has ended
    PREPARE TRANSACTION '<transaction_name(gid, branch)>'
"""

import hashlib
import re
from functools import lru_cache
from typing import Final

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId
from ..prepared.database import NUMBER_LIMIT

PREFIX: Final = "outlast:"

NAME_LIMIT_BYTES: Final = 199
"""PostgreSQL's limit on the name of a prepared transaction."""

SESSION_LIMIT_BYTES: Final = 63
"""PostgreSQL's limit on an application_name."""

_YOUNG: Final = "10 minutes"

_FRESH: Final = "500 milliseconds"
"""Ages of a transaction. Within `_FRESH`, no tombstone that it has seen can have been pruned (`PreparedManager`)."""

_PLAIN: Final = re.compile(rb"[A-Za-z0-9._-]")
_ALL_PLAIN: Final = re.compile(r"[A-Za-z0-9._-]*", re.ASCII)
_NAME: Final = re.compile(r"outlast:([a-z0-9-]+):((?:[A-Za-z0-9._-]|%[0-9A-F]{2})*)", re.ASCII)
_DIGEST_CHARS: Final = 16


@lru_cache(maxsize=8192)
def unfit(gid: Gid, branch: str) -> str | None:
    """Why no branch can have this name; None if it can."""
    if gid.number >= NUMBER_LIMIT:
        return "unfit_gid: its epoch is too large for Outlast's tables"
    try:
        too_long = len(transaction_name(str(gid), branch)) > NAME_LIMIT_BYTES
    except UnicodeEncodeError:
        return "unfit_branch: its name is not valid Unicode"
    return f"unfit_branch: its name needs more than {NAME_LIMIT_BYTES} bytes in PostgreSQL" if too_long else None


@lru_cache(maxsize=8192)
def transaction_name(gid: str, branch: str) -> str:
    """The name of the branch's prepared transaction. It needs no quoting within single quotes."""
    if _ALL_PLAIN.fullmatch(branch) is not None:
        return f"{PREFIX}{gid}:{branch}"
    raw = branch.encode()
    coded = "".join(chr(byte) if _PLAIN.match(raw, at) else f"%{byte:02X}" for at, byte in enumerate(raw))
    return f"{PREFIX}{gid}:{coded}"


@lru_cache(maxsize=8192)
def branch_of(name: str) -> BranchId | None:
    """Returns the branch with this transaction name, or None if `transaction_name` cannot have produced the name."""
    match = _NAME.fullmatch(name)
    if match is None or Gid.parse(match[1]) is None:
        return None
    raw = re.sub(rb"%([0-9A-F]{2})", lambda coded: bytes((int(coded[1], 16),)), match[2].encode())
    try:
        found = BranchId(match[1], raw.decode())
    except UnicodeDecodeError:
        return None
    # Only the canonical spelling is ours.
    return found if transaction_name(*found) == name else None


def session_name(gid: str, branch: str) -> str:
    """Returns the application_name of a connection that works on the branch: the transaction's name, shortened to fit.

    Like that name, it needs no quoting.
    """
    name = transaction_name(gid, branch)
    if len(name) <= SESSION_LIMIT_BYTES:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_CHARS]
    return f"{name[: SESSION_LIMIT_BYTES - _DIGEST_CHARS - 1]}~{digest}"


@lru_cache(maxsize=1024)
def literal(text: str | None) -> str:
    """Quotes `text` for SQL, independent of how the session's settings treat backslashes and quotes."""
    if text is None:
        return "NULL"
    if re.fullmatch(r"[A-Za-z0-9 ._:,%~-]*", text, re.ASCII):
        return f"'{text}'"
    return f"convert_from(decode('{text.encode().hex()}', 'hex'), 'UTF8')"


def quoted(text: str | None) -> str:
    """Like `literal`, for long text that is not worth caching."""
    if text is None:
        return "NULL"
    return f"$outlast${text}$outlast$" if "$outlast" not in text else literal.__wrapped__(text)


def identifier(name: str) -> str:
    """Quotes a schema's name for SQL."""
    return '"' + name.replace('"', '""') + '"'


def marker_statement(gid: str, branch: str, *, schema: str = "public") -> str:
    """Returns the SQL that an application must run last in a branch, before it prepares the branch itself.

    The SQL inserts the marker, and names the session so that it can be fenced. Raises `ValueError` for an invalid gid
    or branch name.
    """
    parsed = Gid.parse(gid)
    if parsed is None:
        raise ValueError(f"{gid!r} is not a gid")
    if (why := unfit(parsed, branch)) is not None:
        raise ValueError(why)
    values = f"{literal(parsed.cluster)}, {parsed.number}, {literal(branch)}, NULL"
    return f"SET LOCAL application_name TO {literal(session_name(gid, branch))}; " + marker_insert(schema, values)


def marker_insert(schema: str, values: str, *, state: str = "committed", reason: str | None = None) -> str:
    """Returns the insert of a marker, or of another row with `state`. `values`: SQL of its key and its result.

    Below the floor the state is NULL, which the table rejects, because that branch has ended and its tombstone is
    pruned.

    Above READ COMMITTED, a transaction sees the floor as of its start. So it must either have started less than
    `_YOUNG` ago, which is less than a coordinator retains ended transactions, or after the tombstone, which it then
    sees. The statement checks for a tombstone only in a transaction older than `_FRESH`: under SERIALIZABLE two
    branches that both check conflict, and one is refused for as long as the other is prepared.
    """
    where = identifier(schema)
    return (
        f"INSERT INTO {where}.outlast_branches(cluster, number, branch, state, result, reason)"  # noqa: S608  # no user input
        " SELECT cluster, number, branch, CASE WHEN EXISTS (SELECT FROM"
        f" {where}.outlast_horizons AS h WHERE h.cluster = given.cluster AND h.floor > given.number)"
        " THEN NULL WHEN current_setting('transaction_isolation') IN ('repeatable read', 'serializable')"
        f" AND (clock_timestamp() - now() > interval '{_YOUNG}' OR (clock_timestamp() - now() > interval '{_FRESH}'"
        f" AND EXISTS (SELECT FROM {where}.outlast_branches AS b"
        " WHERE (b.cluster, b.number, b.branch) = (given.cluster, given.number, given.branch))))"
        f" THEN NULL ELSE '{state}' END, result, {literal(reason)}"
        f" FROM (SELECT {values}) AS given(cluster, number, branch, result)"
    )
