"""Recognizes a future that a function returns instead of waiting for it, as in `return await producer.send(...)`.

Outlast does not wait for such a future, because it may be background work that never ends.
"""

import asyncio
import concurrent.futures
from typing import Final

RETURNED_FUTURE: Final = (
    "returned a future without waiting for it, so Outlast cannot tell whether that work succeeds. "
    "Await the future, or wait for its result, before you return"
)


def is_unconfirmed_future(value: object) -> bool:
    """Whether `value` is a future that is not known to have succeeded."""
    # By name, because clients such as kafka-python define their own class.
    if not any(kind.__name__ == "Future" for kind in type(value).__mro__):
        return False
    if isinstance(value, asyncio.Future | concurrent.futures.Future):
        # `exception()` would mark the error as handled, and asyncio would then not log it.
        return not value.done() or value.cancelled() or getattr(value, "_exception", None) is not None
    succeeded = getattr(value, "succeeded", None)
    return callable(succeeded) and not succeeded()
