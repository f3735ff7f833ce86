"""Reads a module's global variables as its own code would, even if they come from a `lazy import`."""

import logging
from collections.abc import Mapping
from types import LazyImportType
from typing import Any

_log = logging.getLogger(__name__)


def global_value(module: Mapping[str, Any], name: str) -> Any:
    """The value of `name` in a module's namespace, or None. Completes a lazy import that has not been used yet."""
    value = module.get(name)
    if type(value) is not LazyImportType:
        return value
    try:
        return value.resolve()
    except Exception:  # noqa: BLE001  # an import can raise anything
        # The dependency may be optional. If the application does use it, the import raises the error again.
        _log.debug("could not complete the lazy import of %s", name, exc_info=True)
        return None
