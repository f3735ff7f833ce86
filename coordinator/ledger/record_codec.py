"""Converts records to versioned, tagged msgpack for storage, and back.

Pickle is never used, so decoding can create only the record types that are listed here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from types import UnionType
from typing import Any, Final, get_args, get_origin

from msgspec import NODEFAULT, structs
from msgspec.structs import FieldInfo

from ..protocol.record import Record
from ..reading.json_text import Malformed
from ..wire import shown


class Newer(Malformed):
    """The data is not understood, but a newer version may have written it."""


# ------------------------------------------------------------------------------------------------ records


_PLAIN: Final = frozenset({str, bytes, int, bool, type(None)})


@dataclass(frozen=True, slots=True)
class _Field:
    """The values that a record's field may hold, according to its annotation."""

    name: str
    default: object
    words: Mapping[object, Enum]
    """The members of an enum by their stored values, if it may be one."""
    item: Any
    """The type of its items, if it holds several."""
    plain: frozenset[type]
    """Types that are stored unchanged."""

    @classmethod
    def of(cls, field: FieldInfo) -> _Field:
        types: set[type] = set()
        words: dict[object, Enum] = {}
        item = None
        for option in get_args(field.type) if isinstance(field.type, UnionType) else (field.type,):
            if get_origin(option) is tuple:
                types.add(tuple)
                item = get_args(option)[0]
            else:
                types.add(option)
                if issubclass(option, Enum):
                    words |= {each.value: each for each in option}
        assert not words or str not in types, "a stored string would never be decoded to its enum"
        assert types <= _PLAIN | {tuple} or words, "a nested record must be inside a tuple"
        assert tuple not in types or len(types) == 1, "a tuple field may be empty, but cannot be optional"
        return cls(field.name, field.default, words, item, frozenset(types) & _PLAIN)


class RecordCodec:
    """Converts records (see `record.py`) to plain values, which `to_msgpack` takes, and back.

    A record becomes `[tag, field, field, ...]` in the order of its definition; fields at its end that have their
    default value are left out. Fields may be added at the end of a record when they have a default: older bytes then
    decode to that default, and older software can read the record as long as the new field has it. Decoding checks
    every field against its annotation, so the result is as reliable as a record that was built here. An unknown tag, an
    unknown value of an enum, and more fields than are known are what later software may have added: `Newer`
    distinguishes them from damaged data.

    msgspec reads the same bytes by the same rules, many times as fast, but does not distinguish newer from malformed.
    Where speed matters it is tried first, and this class explains what it refuses (see `commands.py`).
    """

    def __init__(self, *kinds: type[Record]) -> None:
        self._tags: dict[type, int] = {}
        self._kinds: dict[int, type[Record]] = {}
        self._fields: dict[type, tuple[_Field, ...]] = {}
        for kind in kinds:
            tag = kind.__struct_config__.tag
            assert isinstance(tag, int), f"{kind.__name__} has no tag"
            assert tag not in self._kinds, f"{kind.__name__} has the tag of another"
            self._tags[kind], self._kinds[tag] = tag, kind
            self._fields[kind] = tuple(_Field.of(field) for field in structs.fields(kind))
        self._defaults = {kind: (NODEFAULT, *[field.default for field in self._fields[kind]]) for kind in kinds}
        """By position; the tag, at 0, has none."""
        self._cut = {kind: self._places_to_cut(kind) for kind in kinds}
        """Positions of fields with records inside that may have fields to leave out."""

    def _places_to_cut(self, kind: type[Record]) -> tuple[int, ...]:
        return tuple(
            at
            for at, field in enumerate(self._fields[kind], 1)
            if any(part.default is not NODEFAULT for part in self._fields.get(field.item, ()))
        )

    def to_plain(self, record: Record) -> list[Any]:
        """Lists for `to_msgpack`. Records without fields to leave out stay in them as they are."""
        kind = type(record)
        plain: list[Any] = [self._tags[kind], *structs.astuple(record)]
        defaults = self._defaults[kind]
        while plain[-1] == defaults[len(plain) - 1]:
            plain.pop()
        for at in self._cut[kind]:
            if at < len(plain):
                plain[at] = [self.to_plain(part) for part in plain[at]]
        return plain

    def from_plain(self, plain: object, wanted: type | None = None) -> Any:
        """The record that the unpacked value `plain` stands for; only of the kind `wanted`, if one is given.

        Raises `Malformed`. Fields are checked in their order: if a fault comes after something that only newer software
        knows, the latter is reported.
        """
        if type(plain) is not list or not plain or type(plain[0]) is not int:
            raise Malformed(f"not a tagged record: {shown(plain)}")
        kind = self._kinds.get(plain[0])
        if kind is None:
            raise Newer(f"unknown record tag {plain[0]}")
        if wanted is not None and kind is not wanted:
            # This is checked before the fields, so that the records, and not the bytes, limit how deep decoding goes.
            raise Malformed(f"{kind.__name__} where {wanted.__name__} should be")
        known = self._fields[kind]
        if len(plain) - 1 > len(known):
            raise Newer(f"{kind.__name__} has {len(plain) - 1} fields, at most {len(known)} are known")
        values = [self._value(kind, field, value) for field, value in zip(known, plain[1:], strict=False)]
        if NODEFAULT in self._defaults[kind][len(plain) :]:
            raise Malformed(f"{kind.__name__} lacks {known[len(values)].name}")
        return kind(*values)

    def _value(self, kind: type, field: _Field, plain: Any) -> object:
        if type(plain) in field.plain:
            return plain
        if type(plain) is str and field.words:
            word = field.words.get(plain)
            if word is None:
                raise Newer(f"{kind.__name__}.{field.name}: {shown(plain)} is not known")
            return word
        if type(plain) is not list or field.item is None:
            raise Malformed(f"{kind.__name__}.{field.name} cannot be {shown(plain)}")
        if field.item is not str:
            return tuple(self.from_plain(part, field.item) for part in plain)
        if not all(type(part) is str for part in plain):
            raise Malformed(f"{kind.__name__}.{field.name} must contain only strings")
        return tuple(plain)
