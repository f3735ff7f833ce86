"""Selects transactions for listings: by state, participant, protocol, time range and free text."""

import re
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from ..protocol.messages import Gid
from ..protocol.transaction import State, Transaction
from ..reading.json_text import json_plain
from .generated_keys import given
from .log_time import LogTime
from .packed import ended_at_of, is_committed

_ENDED: Final = frozenset({State.COMMITTED, State.ABORTED})

_FOLDS_TO_ASCII: Final = re.compile("|".join("ßẞſİŉẚﬀﬁﬂﬃﬄﬅﬆ\u212a\u037e\u1fef").encode())
"""The non-ASCII characters that `_folded` turns into ASCII, such as ß into ss, in UTF-8."""

_VARIABLE_BYTES: Final = re.compile(r'[^ -~]|["\\]')
"""The characters that a row can hold in several encodings: those outside ASCII, and those that JSON escapes."""


@dataclass(frozen=True, kw_only=True)
class Filter:
    """The criteria of a listing. A criterion that is None matches everything.

    text: a gid, or a case-insensitive substring of a key, name, reason, note, result or payload. Composed and
        decomposed accents are equal. Compressed results, and payloads that have been dropped, are not searched.
    since, until: the range (inclusive, exclusive) in which the transaction ended, or began if it is unfinished. Both
        are wall-clock milliseconds since 1970.
    only_among: all of the transaction's participants must be among these.
    """

    states: Collection[State] | None = None
    text: str | None = None
    participant: str | None = None
    protocol: str | None = None
    since: int | None = None
    until: int | None = None
    only_among: frozenset[str] | None = None

    @property
    def is_of_unfinished(self) -> bool:
        """Whether nothing that has ended can match."""
        return self.states is not None and _ENDED.isdisjoint(self.states)

    def may_match(self, number: int, packed: bytes, time: LogTime) -> bool:
        """A cheap pre-check of an ended transaction's packed row; unpacking takes several times as long.

        number: the number of the transaction's gid.
        """
        return (
            (self.states is None or (State.COMMITTED if is_committed(packed) else State.ABORTED) in self.states)
            and (self.participant is None or self.participant.encode() in packed)
            and (self.protocol is None or self.protocol.encode() in packed)
            and (self.since is None or time.shown_date(ended_at_of(packed)) >= self.since)
            and (self.until is None or time.shown_date(ended_at_of(packed)) < self.until)
            and (self.text is None or number == self._number or self._may_be_in(packed))
        )

    def _may_be_in(self, packed: bytes) -> bool:
        return self._sure in packed.lower() or _FOLDS_TO_ASCII.search(packed) is not None

    def matches(self, txn: Transaction) -> bool:
        """Whether the transaction matches. `txn` must have wall-clock timestamps (`LogTime.shown`)."""
        at = txn.started_at if txn.ended_at is None else txn.ended_at
        return (
            (self.states is None or txn.state in self.states)
            and self.protocol in (None, txn.protocol)
            and (self.since is None or at >= self.since)
            and (self.until is None or at < self.until)
            and (self.participant is None or self.participant in _participants(txn))
            and (self.only_among is None or self.only_among >= _participants(txn))
            and (self.text is None or self._is_in(txn))
        )

    def _is_in(self, txn: Transaction) -> bool:
        texts, values = [given(txn.key), txn.reason, txn.closing, *txn.covers, *txn.named], list[bytes | None]()
        for branch in txn.branches:
            texts += (branch.name, branch.participant, branch.reason, branch.note)
            values += (branch.payload, branch.result)
        in_json = _folded(b"\0".join(filter(None, values)).decode(errors="replace"))
        return (
            self.text == txn.gid
            or self._spelt[0] in _folded("\0".join(filter(None, texts)))
            or any(text in in_json for text in self._spelt)
        )

    @cached_property
    def _number(self) -> int | None:
        """The number of the gid that `text` names, if it names one."""
        gid = Gid.parse(self.text or "")
        return None if gid is None else gid.number

    @cached_property
    def _spelt(self) -> tuple[str, str]:
        """The search text, case-folded, both verbatim and JSON-escaped."""
        text = self.text or ""
        return _folded(text), _folded(json_plain(text)[1:-1].decode())

    @cached_property
    def _sure(self) -> bytes:
        """The longest part of the text that has only one possible encoding in a row after `bytes.lower`."""
        return max(_VARIABLE_BYTES.split(self._spelt[0]), key=len).encode()


def _folded(text: str) -> str:
    """The form in which texts are compared: without case, and with accents composed."""
    return unicodedata.normalize("NFC", unicodedata.normalize("NFD", text).casefold())


EVERYTHING: Final = Filter()


def _participants(txn: Transaction) -> set[str]:
    """The participants that the transaction has enlisted or named. A saga's wait has none."""
    return {*txn.named, *(branch.participant for branch in txn.branches)} - {""}
