"""Notices the values that a web form loses when it is sent as a JSON object.

A form or query string may repeat a field, as a multiple selection does, but a JSON object keeps one value per name.
This is a warning and not an error, because some forms repeat a field on purpose, with a hidden default for a checkbox.

A Django form also causes a warning without repeated fields, because version 0.2.0 sent a list for each of its fields.
"""

import logging
import sys
from collections.abc import Iterable
from functools import cache, lru_cache

_log = logging.getLogger(__name__)


def warn_of_repeated_fields(form: object, names: Iterable[object]) -> None:
    """Logs a warning if `form` has several values for one of `names`. Does nothing for an ordinary mapping."""
    kind = type(form)
    # Django, Werkzeug and Starlette have `getlist`; aiohttp and Litestar have `getall`.
    method = next((name for name in ("getlist", "getall") if hasattr(kind, name)), None)
    if method is None:
        return
    values_of = getattr(form, method)
    # One warning at most, because the sender of the form chooses its fields, and could flood the log.
    repeated = next((name for name in names if len(values_of(name)) > 1), None)
    if repeated is not None:
        _warn_once(kind.__name__, method, str(repeated)[:100])


def warn_of_django_form(form: object) -> None:
    """Logs a warning if `form` is a Django `QueryDict`, for which a receiver may expect lists, as 0.2.0 sent them."""
    datastructures = sys.modules.get("django.utils.datastructures")
    if isinstance(form, getattr(datastructures, "MultiValueDict", ())):
        _warn_of_last_values()


@cache
def _warn_of_last_values() -> None:
    _log.warning(
        "a Django form (QueryDict) is sent with the last value of each field, whereas version 0.2.0 sent a list for "
        "each field. If the receiver expects lists, send dict(form.lists()). Otherwise, send form.dict()"
    )


@lru_cache(maxsize=256)
def _warn_once(kind: str, method: str, name: str) -> None:
    _log.warning(
        "the form field %r (in %s) has several values, but only one of them is sent. To send all of them, build a "
        "dictionary that contains form.%s(%r)",
        name,
        kind,
        method,
        name,
    )
