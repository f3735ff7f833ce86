"""Encodes and decodes log commands, each of which is a header and a list of entries.

A tag is never reused for another kind of entry, and everything written today must stay readable; `levels.py` explains
how to add a kind of entry. A command that cannot be decoded is either malformed for every replica, or was written by a
newer version. See "What is not understood" in `coordinator.ledger.ledger`.
"""

from typing import Final, Literal, get_args

import msgpack
import msgspec

from ..protocol.entries import BranchPlan, BranchVote, Entry, Header
from ..reading.json_text import Malformed
from ..wire import to_msgpack
from .record_codec import Newer, RecordCodec

COMMAND_VERSION: Final = 1

ENTRIES: Final = RecordCodec(*get_args(Entry), BranchPlan, BranchVote)
"""The kinds of entries, and of their parts."""

_COMMAND: Final = msgspec.msgpack.Decoder(tuple[Literal[1], int, int, list[Entry]])


def encode_command(header: Header, entries: list[Entry]) -> bytes:
    """One log command: many entries under one header."""
    return to_msgpack([COMMAND_VERSION, header.epoch, header.at, [ENTRIES.to_plain(entry) for entry in entries]])


def decode_command(command: bytes) -> tuple[Header, list[Entry]]:
    """The inverse of `encode_command`. Raises `Malformed`, or its subclass `Newer`; see "What is not understood"."""
    try:
        _version, epoch, at, entries = _COMMAND.decode(command)
    except msgspec.MsgspecError, ValueError:
        return _decode_stepwise(command)
    return Header(epoch=epoch, at=at), entries


def _decode_stepwise(command: bytes) -> tuple[Header, list[Entry]]:
    """Decode step by step, to find out whether the command is corrupt or was written by a newer version."""
    try:
        plain = msgpack.unpackb(command)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Malformed(f"not msgpack: {error}") from error
    if not isinstance(plain, list) or not plain or type(plain[0]) is not int:
        raise Malformed("not a command")
    if plain[0] > COMMAND_VERSION:
        raise Newer(f"a command of version {plain[0]}")
    if len(plain) != 4 or plain[0] != COMMAND_VERSION or not isinstance(plain[3], list):
        raise Malformed("not a command of any version")
    if type(plain[1]) is not int or type(plain[2]) is not int:
        raise Malformed("epoch and timestamp must be integers")
    entries = [ENTRIES.from_plain(item) for item in plain[3]]
    for entry in entries:
        if isinstance(entry, BranchPlan | BranchVote):
            raise Malformed("expected an entry, but found a branch or a vote")
    return Header(epoch=plain[1], at=plain[2]), entries
