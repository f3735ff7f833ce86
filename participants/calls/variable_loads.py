"""Reads from bytecode what a function does with its variables, for code that has not run yet."""

import dis
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise, takewhile
from types import CodeType
from typing import Final, NamedTuple

_NEVER_FALL_THROUGH: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RAISE_VARARGS", "RERAISE")

_CACHED_ANSWERS: Final = 1024


class _Access(Enum):
    READ = auto()
    ASSIGN = auto()


class Load(NamedTuple):
    """One use of a variable. attributes: `("tx", "gid")` for `self.tx.gid`, and empty for a plain `self`."""

    variable: str
    attributes: tuple[str, ...]
    is_capture: bool
    """The variable is only being added to the closure of a nested function."""


def loads_in(code: CodeType) -> Iterator[Load]:
    """The uses of local and enclosing variables in `code`, but not in its nested functions."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    cells = {*code.co_cellvars, *code.co_freevars}
    for index, instruction in enumerate(instructions):
        if not any(kind in instruction.opname for kind in ("LOAD_FAST", "LOAD_DEREF", "LOAD_CLOSURE")):
            continue
        # One instruction can name two variables. The following instructions apply to the second.
        *first, last = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        reads = takewhile(lambda each: each.opname == "LOAD_ATTR", instructions[index + 1 :])
        for name in first:
            yield Load(name, (), name in cells)
        yield Load(last, tuple(each.argval for each in reads), last in cells and instruction.opname != "LOAD_DEREF")


@lru_cache(maxsize=_CACHED_ANSWERS)
def is_assigned_next(code: CodeType, offset: int, variable: str) -> bool:
    """Whether `code`, which is suspended at `offset`, goes on to assign `variable`, and on no path reads it first.

    Paths into exception handlers are not followed.
    """
    instructions = {each.offset: each for each in dis.get_instructions(code)}
    following = dict(pairwise(instructions))
    start = max(each for each in instructions if each <= offset)
    pending, seen, is_assigned = [start], {start}, False
    while pending:
        instruction = instructions[pending.pop()]
        access = _access(instruction, variable)
        if access is _Access.READ:
            return False
        if access is _Access.ASSIGN:
            is_assigned = True
            continue
        successors = {instruction.argval} if instruction.opcode in dis.hasjrel else set()
        if not instruction.opname.startswith(_NEVER_FALL_THROUGH) and instruction.offset in following:
            successors.add(following[instruction.offset])
        pending += successors - seen
        seen |= successors
    return is_assigned


def _access(instruction: dis.Instruction, variable: str) -> _Access | None:
    if not any(kind in instruction.opname for kind in ("FAST", "DEREF", "CLOSURE")):
        return None
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    if variable not in names:
        return None
    loads_it = "LOAD" in instruction.opname and variable != names[0]  # as in STORE_FAST_LOAD_FAST
    return _Access.ASSIGN if instruction.opname.startswith("STORE") and not loads_it else _Access.READ
