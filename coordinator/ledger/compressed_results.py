"""Compresses the large results that participants return with their votes.

Every node can serve a result for as long as its transaction is retained, so the result takes up memory, log space,
snapshot space and network bandwidth on all nodes. The leader compresses a large result before proposing the decision
that carries it, and the result stays compressed until a client asks for it.
"""

import re
import zlib
from typing import Final

from ..protocol.entries import BranchVote, Decided, Progressed, Reconciled
from ..protocol.record import replace
from ..protocol.transaction import Branch
from ..reading.json_text import Malformed

LARGE: Final = 4 << 10
"""Results of at least this size are compressed, which takes about 0.1 ms. Most results are far smaller."""

_LEVEL: Final = 1
"""Higher levels take twice as long, and save a tenth."""

_LONGEST: Final = 64 << 20
"""The limit on decompressed size: more than any log accepts, and far less than a forged input could expand to."""

_BARE_POINT: Final = re.compile(rb"\.(?<=[0-9]\.)(?=[,\]}]|\Z)")
_STRING_OR_BARE_POINT: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"?|' + _BARE_POINT.pattern)


def lean[WithVotes: Decided | Progressed | Reconciled](entry: WithVotes) -> WithVotes:
    """The same entry, with large results compressed where that makes them smaller."""
    return replace(entry, votes=tuple([_lean(vote) for vote in entry.votes]))


def _lean(vote: BranchVote) -> BranchVote:
    if vote.result is None or len(vote.result) < LARGE:
        return vote
    compressed = zlib.compress(vote.result, _LEVEL)
    return vote if len(compressed) >= len(vote.result) else replace(vote, result=None, compressed=compressed)


def result_of(branch: Branch) -> bytes | None:
    """The JSON text that a participant returned, None without one. Raises `Malformed` for bytes that do not expand."""
    text = branch.result if branch.compressed is None else expanded(branch.compressed)
    return text and repaired(text)


def repaired(text: bytes) -> bytes:
    """Add the zero that version 0.2.0 dropped from numbers such as 12345678901234567.0 in a completed step's result."""
    if _BARE_POINT.search(text) is None:
        return text
    return _STRING_OR_BARE_POINT.sub(lambda found: b".0" if found[0] == b"." else found[0], text)


def expanded(compressed: bytes) -> bytes:
    """The JSON text that was compressed. Raises `Malformed`."""
    reader = zlib.decompressobj()
    try:
        text = reader.decompress(compressed, _LONGEST)
    except zlib.error as error:
        raise Malformed(f"a compressed result is corrupt: {error}") from error
    if not reader.eof or reader.unused_data:
        raise Malformed("a compressed result is truncated, too long, or followed by extra data")
    return text
