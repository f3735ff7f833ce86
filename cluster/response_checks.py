"""Validates the responses that commands receive from nodes.

`docs/openapi.json` describes the responses in full. This module checks only the fields that commands read, so that a
wrong URL or a proxy's error page causes a one-line error instead of a traceback.
"""

import re
from collections.abc import Callable, Mapping
from math import isfinite
from typing import Any, Final
from urllib.parse import urlsplit

from outlast.coordinator.protocol.causes import is_compensation_failure

from .http_client import ApiResponse, Unreachable

_LONE: Final = re.compile("[\ud800-\udfff]")
"""A lone surrogate, which JSON can contain and no terminal accepts."""


class NotANode(Unreachable):
    """The server at the URL is not an Outlast node. It is unknown whether it acted on the request."""


class Refusal(Exception):
    """A node rejected a request. The first argument is the `ApiResponse`; an optional second one is advice."""


def printable(value: object) -> bool:
    """Whether a terminal can show this text."""
    return isinstance(value, str) and value.isprintable()


def note(value: object) -> bool:
    """Whether the value is None or human-readable text, in any language and possibly with line breaks."""
    return value is None or (isinstance(value, str) and not _LONE.search(value))


def _word(value: object) -> bool:
    return value is None or printable(value)


def _url(value: object) -> bool:
    """Whether the value is a usable http or https URL."""
    try:
        parts = urlsplit(value) if isinstance(value, str) and printable(value) else None
        return parts is not None and parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # unbalanced brackets or an invalid port
        return False


def _count(value: object) -> bool:
    return type(value) is int and 0 <= value < 1 << 63


def _seconds(value: object) -> bool:
    return value is None or (isinstance(value, int | float) and not isinstance(value, bool) and isfinite(value))


def _flag(value: object) -> bool:
    return type(value) is bool


def _decision(value: object) -> bool:
    return value is None or value in ("commit", "abort")


Shape = Callable[[object], bool] | dict[str, Any] | list[Any]
"""A schema: a predicate, a dict of expected keys (a trailing ? marks an optional one), or a list of one schema."""

BRANCH: Final[Shape] = {
    "branch": printable,
    "participant": printable,
    "state": printable,
    "reason?": note,
    "heuristic?": printable,
    "resolved?": {"outcome": printable, "at": _word, "note": note},
    "kind?": _word,
    "after?": [printable],
    "waits_until?": _word,
    "exception?": printable,
}
WAITING: Final[Shape] = {
    "for": printable,
    "branch": _word,
    "participant": _word,
    "trouble": note,
    "down_since": _word,
    "until?": _word,
    "since?": _word,
    "tries?": _count,
    "stuck?": _flag,
    "exception?": printable,
}
TRANSACTION: Final[Shape] = {
    "gid": printable,
    "state": printable,
    "decision": _decision,
    "reason?": note,
    "epoch": _count,
    "branches": [BRANCH],
    "started_at": printable,
    "decided_at": _word,
    "ended_at": _word,
    "waiting_for?": [WAITING],
    "heuristic?": printable,
    "acknowledged_at?": _word,
    "protocol?": printable,
    "expires_at?": _word,
    "closing?": note,
}
PAGE: Final[Shape] = {"transactions": [TRANSACTION], "next?": _word}
ADDRESS: Final[Shape] = {"path": printable, "page": printable, "url?": _word}
PARTICIPANT: Final[Shape] = {"name": printable, "url": _url}
REGISTERED: Final[Shape] = {"former_url": _url}
RECONCILIATION: Final[Shape] = {"open": _flag, "awaits_copy": _flag, "settled": {}}
OPEN_RECONCILIATION: Final[Shape] = {
    "undecided": _count,
    "prepared": _count,
    "without": [printable],
    "waiting_for": [printable],
    "participants": {},
}
NODE: Final[Shape] = {  # older versions omit the optional fields (docs/OPERATIONS.md)
    "cluster": printable,
    "node": printable,
    "role": printable,
    "leader": _word,
    "level?": _count,
    "epoch?": lambda value: value is None or _count(value),
    "ready": _flag,
    "nodes": [
        {
            "id": printable,
            "url": _url,
            "understands?": lambda value: value is None or _count(value),
            "counts?": _flag,
            "behind?": lambda value: value is None or _count(value),
            "unreached?": [printable],
            "clock_ahead_s?": _seconds,
            "trouble?": note,
        }
    ],
    "trouble?": note,
    "reconciling?": _flag,
    "retained_ratio?": _seconds,
    "keys_dropped_at?": _word,
}
CREDENTIALS: Final[Shape] = {
    "tokens": [printable],
    "participant_token": _word,
    "participant_tokens": lambda value: isinstance(value, dict) and all(map(printable, value.values())),
    "needs_reload": [printable],
    "needs_restart": [printable],
    "client_cas": [printable],
    "node_cas?": [printable],
    "api_cas?": [printable],
    "participant_cas?": [printable],
    "edited_settings": [lambda value: isinstance(value, str)],
    "config_error": lambda value: value is None or isinstance(value, str),
    "certificate_error?": lambda value: value is None or isinstance(value, str),
    "missing_files": [lambda value: isinstance(value, str)],
}
PARTICIPANTS: Final[Shape] = {
    "participants": [
        {
            "name": printable,
            "url": _url,
            "reachable": _flag,
            "owed": _count,
            "failing?": _count,
            "trouble": note,
            "down_since?": _word,
            "database_changed_at?": _word,
            "cluster_name_reused?": note,
            "topics?": [printable],
        }
    ]
}
FLOW: Final[Shape] = {
    "events": [
        dict.fromkeys(("topic", "publisher", "state"), printable)
        | dict.fromkeys(("listener", "gid", "published_at", "due_at", "began_at", "done_at"), _word)
        | {"why": note, "batch_size?": lambda value: value is None or _count(value)}
    ],
    "more": _flag,
    "unanswered": [{"participant": printable, "trouble": note}],
}
_VIEW: Final[Shape] = {"trouble": note, "can_tell": lambda value: value is None or _flag(value)}


def fits(value: object, shape: Shape) -> bool:
    """Whether `value` matches `shape`."""
    if isinstance(shape, dict):
        if not isinstance(value, dict):
            return False
        return all(
            fits(value[name], inner) if (name := key.removesuffix("?")) in value else key.endswith("?")
            for key, inner in shape.items()
        )
    if isinstance(shape, list):
        return isinstance(value, list) and all(fits(item, shape[0]) for item in value)
    return shape(value)


def checked(answer: ApiResponse, shape: Shape, what: str) -> dict[str, Any]:
    """Return the response body. Raises `Refusal` for an error status, and `NotANode` if the body has another shape."""
    if answer.status not in (200, 202):
        raise Refusal(answer)
    if not fits(answer.body, shape):
        raise NotANode(f"the server is not an Outlast node: its response is not {what}")
    found: dict[str, Any] = answer.body
    return found


def transaction(answer: ApiResponse) -> dict[str, Any]:
    """Return the transaction in a response. Raises the same errors as `checked`."""
    return checked(answer, TRANSACTION, "a transaction")


def with_exception(text: str, row: Mapping[str, Any]) -> str:
    """Append the exception of a branch, if the participant has reported one, to its reason or trouble."""
    return f"{text} ({row['exception']})" if row.get("exception") else text


def awaited(each: dict[str, Any]) -> str:
    """Describe what an unfinished transaction is waiting for."""
    match each["for"]:
        case "application":
            return "its application, which has not requested the commit"
        case "operator":
            return (
                f"an operator: {each['participant']} reports that its branch is {each['trouble']}, which "
                "contradicts the decision"
            )
        case "date":
            return f"step {each['branch']} to end at {each.get('until')}"
        case "completion":
            return f"someone to complete {each['branch']} (outlast tx complete)"
        case what:
            of = f"of {each['participant']} (branch {each['branch']})"
            words = {
                "vote": f"the vote {of}",
                "ack": f"{each['participant']} to apply the decision (branch {each['branch']})",
                "step": f"{each['participant']} to run the step {each['branch']}",
                "undo": f"{each['participant']} to compensate the step {each['branch']}",
            }.get("undo" if is_compensation_failure(each["trouble"]) else what, f"{what} {of}")
            down = f"; the participant has not responded since {each['down_since']}" if each["down_since"] else ""
            trouble = f": {with_exception(each['trouble'], each)}" if each["trouble"] else ""
            stuck = f" (stuck{_attempts(each)})" if each.get("stuck") else ""
            return f"{words}{stuck}{down}{trouble}"


def _attempts(step: Mapping[str, Any]) -> str:
    """The time and the count are stated separately, because the count restarts when the leader changes."""
    tries = step.get("tries")
    if not tries:
        return ""
    return f", waiting since {step.get('since')}; {tries} attempt{'' if tries == 1 else 's'} by the current leader"


def page(answer: ApiResponse) -> tuple[list[dict[str, Any]], str | None]:
    """Return a page of transactions and the cursor of the next page. Raises the same errors as `checked`."""
    found = checked(answer, PAGE, "a page of transactions")
    return found["transactions"], found.get("next")


def participant(answer: ApiResponse) -> dict[str, Any]:
    """Return the participant's registration in a response. Raises the same errors as `checked`."""
    return checked(answer, PARTICIPANT, "a participant")


def former_url(answer: ApiResponse) -> str | None:
    """The URL under which the name was registered before, if it has changed. Older versions do not report it."""
    return str(answer.body["former_url"]) if fits(answer.body, REGISTERED) else None


def reconciliation(answer: ApiResponse) -> dict[str, Any]:
    """Return the progress of the reconciliation after a restore. Raises the same errors as `checked`."""
    found = checked(answer, RECONCILIATION, "the progress of the reconciliation")
    if not all(printable(name) and _count(count) for name, count in found["settled"].items()):
        raise NotANode("the server is not an Outlast node: a count of settled transactions is not a number")
    if not isinstance(unlisted := found.get("unlisted_sagas", []), list) or not all(map(printable, unlisted)):
        raise NotANode("the server is not an Outlast node: unlisted_sagas is not a list of names")
    if not _count(found.get("heuristic", 0)):
        raise NotANode("the server is not an Outlast node: the count of heuristic outcomes is not a number")
    if found["open"]:
        checked(answer, OPEN_RECONCILIATION, "the progress of the reconciliation")
        if not all(printable(name) and fits(view, _VIEW) for name, view in found["participants"].items()):
            raise NotANode("the server is not an Outlast node: its report on the participants is malformed")
    return found
