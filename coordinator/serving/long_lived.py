"""Spares the garbage collector the objects that live as long as the process."""

import gc


def freeze_imported_modules() -> None:
    """Exempt all existing objects from garbage collection. Call this in an entry point, after its large imports.

    Every full collection would otherwise traverse the imported modules, and so would the interpreter's exit, which then
    takes about a quarter of a short command's CPU time. Call this before importing the user's code, whose objects may
    rely on being finalized at exit.
    """
    gc.freeze()
