"""Configures logging for a node or a participant server from environment variables.

`OUTLAST_LOG_LEVEL` sets the minimum level. `OUTLAST_LOG=json` writes one JSON object per line, with the `severity` and
`time` fields that log collectors expect, and a `gid` field for finding all lines about one transaction.
"""

import json
import logging
import re
import sys
import threading
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, Final

from ..reading import environment

_log = logging.getLogger(__name__)

_LEVELS: Final = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
_FORMS: Final = ("TEXT", "JSON")
_TEXT_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"

_GID: Final = re.compile(r"(?<![\w.@-])(?<!//)([a-z][a-z0-9-]{0,23})(?:-(?:0|[1-9]\d*)){2}(?![\w-]|\.\w|:\d)", re.ASCII)
"""Text in the form of a gid, unless it is part of a host name or a file name. The group is the cluster's name."""

_IP_ADDRESS: Final = re.compile(r"(?:-\d{1,3}){4}$")
"""The end of a name that a cloud has derived from a machine's IP address, such as ip-10-0-1-17."""


def set_up_log(
    who: Mapping[str, str | None], *, force: bool = False, cluster: str | None = None, names: Collection[str] = ()
) -> None:
    """Log to stderr, unless the program has already configured logging and `force` is false.

    who: additional fields for every JSON object, such as `node`. Fields that are None are omitted.
    cluster: the name with which all gids begin, if it is known.
    names: names that are not gids although they may look like one, such as those of the nodes.
    """
    level, unknown_level = _chosen("OUTLAST_LOG_LEVEL", _LEVELS, "INFO")
    form, unknown_form = _chosen("OUTLAST_LOG", _FORMS, "TEXT")
    handler = logging.StreamHandler(sys.stderr)
    if form == "JSON":
        handler.setFormatter(_Json(who, cluster, names))
    else:
        handler.setFormatter(logging.Formatter(_TEXT_FORMAT))
    logging.basicConfig(level=level, handlers=[handler], force=force)
    if form == "JSON" and handler in logging.root.handlers:
        _capture_interpreter_output()
    for complaint in filter(None, (unknown_level, unknown_form)):
        _log.warning(complaint)


def timestamp_fallback_log() -> None:
    """Add the time and level to the warnings that Python prints in a program that has not configured logging.

    Unlike `set_up_log`, this does not enable other libraries' INFO lines, or disable a later `logging.basicConfig`.
    """
    if logging.lastResort is not None and logging.lastResort.formatter is None:
        logging.lastResort.setFormatter(logging.Formatter(_TEXT_FORMAT))


def in_log_format(text: str, level: int = logging.INFO) -> str:
    """A line that is printed rather than logged: `text` itself, or a JSON object if this process logs JSON."""
    for handler in logging.root.handlers:
        if isinstance(handler.formatter, _Json):
            return handler.format(logging.LogRecord("outlast", level, "", 0, text, None, None))
    return text


def _capture_interpreter_output() -> None:
    """Log the warnings and unhandled exceptions that Python would print as plain text."""

    def in_main_thread(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        _log.critical("unhandled exception", exc_info=(kind, error, trace))

    def in_other_thread(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_type is not SystemExit:
            _log.error("unhandled exception in %s", failure.thread, exc_info=failure.exc_value)

    def in_finalizer(failure: sys.UnraisableHookArgs) -> None:
        _log.error("%s", failure.err_msg or "exception in a finalizer", exc_info=failure.exc_value)

    logging.captureWarnings(capture=True)
    # A hook that the application has installed, such as an error tracker's, stays in place.
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = in_main_thread
    if threading.excepthook is threading.__excepthook__:
        threading.excepthook = in_other_thread
    if sys.unraisablehook is sys.__unraisablehook__:
        sys.unraisablehook = in_finalizer


def _chosen(variable: str, known: tuple[str, ...], default: str) -> tuple[str, str | None]:
    """The variable's value, or the default and a warning if the value is invalid. A typo must not stop a node."""
    said = environment.variable(variable)
    if said.upper() in known or not said:
        return said.upper() or default, None
    return default, f"{variable} is {said!r}, which is not one of {', '.join(known).lower()}: using {default.lower()}"


class _Json(logging.Formatter):
    """A JSON object for each record."""

    def __init__(self, who: Mapping[str, str | None], cluster: str | None, names: Collection[str]) -> None:
        super().__init__()
        self._who = {name: value for name, value in who.items() if value is not None}
        self._cluster, self._names = cluster, {*names, *self._who.values()}

    def _gid_in(self, message: str) -> str | None:
        for found in _GID.finditer(message):
            is_gid = not _IP_ADDRESS.search(found[0]) if self._cluster is None else found[1] == self._cluster
            if is_gid and found[0] not in self._names:
                return found[0]
        return None

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "severity": record.levelname,
            "logger": record.name,
            "message": message,
            **self._who,
        }
        if (gid := self._gid_in(message)) is not None:
            line["gid"] = gid
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = record.stack_info
        return json.dumps(line)
