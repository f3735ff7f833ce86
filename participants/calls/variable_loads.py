"""Reads from bytecode what a function does with its variables, for code that has not run yet."""

import dis
from collections.abc import Iterator
from itertools import takewhile
from types import CodeType
from typing import NamedTuple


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
        # Since Python 3.13, one instruction can name two variables. The following instructions apply to the second.
        *first, last = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        reads = takewhile(lambda each: each.opname in ("LOAD_ATTR", "LOAD_METHOD"), instructions[index + 1 :])
        for name in first:
            yield Load(name, (), name in cells)
        yield Load(last, tuple(each.argval for each in reads), last in cells and instruction.opname != "LOAD_DEREF")


def is_assigned_next(code: CodeType, offset: int, variable: str) -> bool:
    """Whether the first instruction after `offset` that names `variable` assigns it. Jumps are not followed."""
    for instruction in dis.get_instructions(code):
        if instruction.offset <= offset or not any(kind in instruction.opname for kind in ("FAST", "DEREF", "CLOSURE")):
            continue
        names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        if variable in names:
            loads_it = "LOAD" in instruction.opname and variable != names[0]  # as in STORE_FAST_LOAD_FAST
            return instruction.opname.startswith("STORE") and not loads_it
    return False
