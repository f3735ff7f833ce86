"""The error for a value that contradicts its annotation, with the path to the part that is wrong."""


class Mismatch(ValueError):
    """A value contradicts its annotation. problem: such as "must be a string". path: such as `.lines[0].sku`."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem, path)
        self.problem, self.path = problem, path


def path_step(key: str | int) -> str:
    """A field or an index as part of the path of a `Mismatch`."""
    return f"[{key}]" if isinstance(key, int) else f".{key:.60}"
