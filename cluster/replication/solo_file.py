"""Defines the file format of a single node's log, and distinguishes a write that a crash interrupted from damage.

    file      header | record | record | ...
    header    `HEADER`, if the file begins with the node's first command; otherwise
              `TRIMMED_HEADER` | base 8 | CRC-32 of the base 4
    record    length 4 | CRC-32 of the length and the command 4 | command

The *base* is the number of earlier commands, which only a snapshot holds (`solo_compaction.py`). Versions that take no
snapshots refuse a trimmed file because of its header.

Records are appended, and acknowledged only after a sync. A crash can therefore leave an unacknowledged, incomplete
record at the end of the file, which is safe to discard. Any other invalid record may hold a decision of which there is
no second copy. An invalid record counts as a torn write only if both of these conditions hold:

1. No valid record follows it. Unlike the Raft journal, this format does not store which records were synced together,
   so a valid record may always belong to a later, acknowledged write.
2. Missing data explains the failure: the file ends within the record, or has only zeros from one of its sectors on.

One case cannot be distinguished from a torn write: damage that cuts off or zeroes the end of the file.

A damaged record is skipped if a snapshot already holds its command. Records do not store their index, so this is
possible only if the damage demonstrably spans a single record.
"""

import struct
import zlib
from dataclasses import dataclass
from typing import Final

from .storage.records import SECTOR_BYTES, end_of_data

HEADER: Final = b"outlast solo log 1\n"
TRIMMED_HEADER: Final = b"outlast solo log 2\n"
_BASE: Final = struct.Struct("<QI")
_FRAME: Final = struct.Struct("<II")


@dataclass(frozen=True, slots=True, kw_only=True)
class Parsed:
    """The commands before a file's first invalid record."""

    base: int = 0
    commands: list[bytes]
    end: int
    """The offset at which the commands end; 0 if the header is incomplete, or its base is damaged."""
    skipped: tuple[int, ...] = ()
    """The offsets of the damaged records that were skipped. Each has an empty placeholder in `commands`."""

    @property
    def last(self) -> int:
        """The index of the last command. The node's first command has index 1."""
        return self.base + len(self.commands)

    def after(self, index: int) -> list[bytes]:
        """The commands that follow the one at `index`, which must be at least `base`."""
        assert index >= self.base
        return self.commands[index - self.base :]

    def offset_after(self, index: int) -> int:
        """The offset at which the command at `index` ends."""
        return self.end - sum(_FRAME.size + len(command) for command in self.after(index))


def trimmed_header(base: int) -> bytes:
    """The header of a file that omits the first `base` commands."""
    return TRIMMED_HEADER + _BASE.pack(base, zlib.crc32(base.to_bytes(8, "little")))


def framed(command: bytes) -> bytes:
    """The record that stores this command."""
    return _FRAME.pack(len(command), _checksum(command)) + command


def parse(content: bytes, *, covered: int = 0) -> Parsed:
    """Read a file up to its first invalid record that cannot be skipped. A snapshot holds `covered` commands."""
    base, position = 0, len(HEADER)
    if content.startswith(TRIMMED_HEADER):
        base = int.from_bytes(content[position : position + 8], "little")
        position += _BASE.size
        if not content.startswith(trimmed_header(base)):
            return Parsed(commands=[], end=0)
    if len(content) < position:
        return Parsed(commands=[], end=0)
    commands: list[bytes] = []
    skipped: list[int] = []
    while True:
        if (command := _command_at(content, position)) is not None:
            commands.append(command)
            position += _FRAME.size + len(command)
        elif base + len(commands) < covered and (end := _end_of_damaged(content, position)) is not None:
            commands.append(b"")
            skipped.append(position)
            position = end
        else:
            return Parsed(base=base, commands=commands, end=position, skipped=tuple(skipped))


def is_torn(content: bytes, at: int) -> bool:
    """Whether an interrupted write explains why there is no valid record at this offset."""
    data_end, start = end_of_data(content), at + _FRAME.size
    if data_end < start:
        return True
    length, checksum = _FRAME.unpack_from(content, at)
    # A command may itself end in zeros, so only whole sectors of zeros count as missing.
    written_end = min(len(content), -(-data_end // SECTOR_BYTES) * SECTOR_BYTES)
    if written_end >= start + length:
        return False
    if _checksum(content[start:]) == checksum:
        return False  # the last command is complete, and only its length is wrong
    # The length may be the damaged part, so the next record can begin anywhere.
    return all(_command_at(content, position) is None for position in range(start, data_end))


def _end_of_damaged(content: bytes, at: int) -> int | None:
    """The offset at which the invalid record at this offset ends, or None if the damage may span several records."""
    start = at + _FRAME.size
    if start > len(content):
        return None
    length, checksum = _FRAME.unpack_from(content, at)
    # A damaged length can point to the start of a later record, so the length alone must not be followed.
    valid = (position for position in range(start, len(content)) if _command_at(content, position) is not None)
    end = next(valid, len(content))
    return end if end == start + length or _checksum(content[start:end]) == checksum else None


def _command_at(content: bytes, position: int) -> bytes | None:
    """The command of the record at this offset, or None if there is no valid record."""
    start = position + _FRAME.size
    if start > len(content):
        return None
    length, checksum = _FRAME.unpack_from(content, position)
    if start + length > len(content):
        return None
    command = content[start : start + length]
    return command if _checksum(command) == checksum else None


def _checksum(command: bytes) -> int:
    # The checksum covers the length too, because a tail of zeros would otherwise read as empty commands.
    return zlib.crc32(command, zlib.crc32(len(command).to_bytes(4, "little")))
