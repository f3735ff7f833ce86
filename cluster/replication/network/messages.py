"""Encodes, decodes and validates the messages between nodes.

**A frame** consists of its length (4 bytes, big-endian) and a msgpack array: the sender's term, the message type, and
the fields in the order of `SHAPES`. A message whose type or fields do not match `SHAPES` raises `BadMessage`, and is
logged and dropped. Bytes that are not a frame raise `BadFrame`, which closes the connection.

The fields of a type never change; a message that needs other fields gets a new type. Nodes drop unknown types, so a
node must not rely on a new type until the peer has announced the level that introduced it. Every connection starts with
that announcement, the `understands` message. A node that never sends it supports level 1.
"""

from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Any, Final

import msgpack

Message = dict[str, Any]
"""One Raft message in pysyncobj's format: `type`, and the fields of that type."""

NONCE_BYTES: Final = 16
"""The length of the nonce with which a node that has an empty disk identifies itself."""


class BadFrame(Exception):
    """The bytes are not a valid frame."""


class BadMessage(Exception):
    """The frame does not contain a valid message."""


def _count(value: object) -> bool:
    return type(value) is int and value >= 0


def _flag(value: object) -> bool:
    return type(value) is bool


def _bytes(value: object) -> bool:
    return type(value) is bytes


def _nonce(value: object) -> bool:
    """Whether this is the nonce of an empty node (see `voter_status.py`), or none."""
    return type(value) is bytes and len(value) in (0, NONCE_BYTES)


def _ids(value: object) -> bool:
    """Whether these are ids of nodes."""
    return type(value) is tuple and all(type(each) is str for each in value)


def _entries(value: object) -> bool:
    """Whether this is a tuple of (command, index, term) with consecutive indexes and non-decreasing terms."""
    if type(value) is not tuple:
        return False
    expected, least = None, 0
    for entry in value:
        if type(entry) is not tuple or len(entry) != 3:
            return False
        command, index, term = entry
        if type(command) is not bytes or not command or type(index) is not int or type(term) is not int:
            return False
        if term < least or (index != expected and expected is not None):
            return False
        expected, least = index + 1, term
    return True


_Shape = tuple[tuple[str, Callable[[object], bool]], ...]

_INTRODUCTION: Final[_Shape] = (
    ("ids", _ids),
    ("since", _count),
    ("nonce", _nonce),
    ("your_since", _count),
    ("your_nonce", _nonce),
)

SHAPES: Final[Mapping[str, _Shape]] = {
    "append_entries": (
        ("term", _count),
        ("commit_index", _count),
        ("prevLogIdx", _count),
        ("prevLogTerm", _count),
        ("entries", _entries),
    ),
    "next_node_idx": (("next_node_idx", _count), ("reset", _flag), ("success", _flag)),
    "request_vote": (("term", _count), ("last_log_index", _count), ("last_log_term", _count)),
    "response_vote": (("term", _count),),
    "timeout_now": (("term", _count),),
    "pre_vote": (("term", _count), ("last_log_index", _count), ("last_log_term", _count)),
    "pre_vote_answer": (("term", _count), ("granted", _flag)),
    "snapshot_piece": (
        ("term", _count),
        ("index", _count),
        ("entry_term", _count),
        ("size", _count),
        ("offset", _count),
        ("data", _bytes),
    ),
    "snapshot_got": (("index", _count), ("offset", _count), ("done", _flag)),
    "understands": (("level", _count),),
    "what_time": (("token", _count),),
    "time_is": (("token", _count), ("wall_ms", _count)),
    "members": _INTRODUCTION,
    "reaches": _INTRODUCTION,
    "standing": (("voter", _flag), ("nonce", _nonce), ("history", _flag), ("echo", _nonce), ("knows", _flag)),
    "progress": (("next_node_idx", _count),),
}
"""All messages that nodes may send. pysyncobj's forwarded commands, split commands and admin requests are excluded."""


_pack: Final = msgpack.Packer().pack

_VALUES: Final = {kind: itemgetter("type", *(name for name, _check in shape)) for kind, shape in SHAPES.items()}
"""For each type, a getter that returns the type followed by the fields in wire order."""


def encode(term: int, message: Message) -> bytes:
    """Encode a message as the body of a frame. Raises `BadMessage` if it does not match `SHAPES`."""
    kind = message["type"]
    shape = SHAPES.get(kind)
    if shape is None or len(message) != len(shape) + 1:
        raise BadMessage(f"{kind!r} with {sorted(message)} is not a message between nodes")
    packed: bytes = _pack((term, *_VALUES[kind](message)))
    return packed


def decode(body: bytes | bytearray) -> tuple[int, Message]:
    """The sender's term and the message. Raises `BadFrame`, `BadMessage`."""
    fields = unpack(body)
    if type(fields) is not tuple or len(fields) < 2 or not _count(fields[0]) or type(fields[1]) is not str:
        raise BadFrame("the message does not start with a term and a message type")
    kind = fields[1]
    shape = SHAPES.get(kind)
    if shape is None:
        raise BadMessage(f"unknown message {kind[:40]!r}")
    if len(fields) != len(shape) + 2:
        raise BadMessage(f"{kind} with {len(fields) - 2} fields")
    message: Message = {"type": kind}
    for place, (name, check) in enumerate(shape, start=2):
        message[name] = value = fields[place]
        if not check(value):
            raise BadMessage(f"{kind} with a bad {name}")
    if kind == "append_entries":
        entries = message["entries"]
        if entries and (entries[0][1] != message["prevLogIdx"] + 1 or entries[0][2] < message["prevLogTerm"]):
            raise BadMessage("append_entries whose entries do not follow prevLogIdx and prevLogTerm")
        if entries and entries[-1][2] > message["term"]:
            raise BadMessage("append_entries with entries of a later term")
    return fields[0], message


def unpack(body: bytes | bytearray) -> Any:
    """The content of a frame, not checked. Raises `BadFrame`."""
    try:
        return msgpack.unpackb(body, use_list=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadFrame(f"not msgpack ({type(error).__name__})") from error
