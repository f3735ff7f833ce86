"""A result that describes a failure, such as `{"ok": False}`, counts as success, but not silently."""

from dataclasses import dataclass
from enum import Enum, IntEnum, StrEnum
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import pytest
from pydantic import BaseModel

from outlast.participants.calls import error_results
from tests.support.any_bench import alarms, bench, mariadb_bench, on, postgres_bench, sqlite_bench
from tests.support.roles import ROLES, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench", "sqlite_bench"]

WITHOUT_CALLER = ["event handler", "compensation", "confirm", "cancel"]


@dataclass
class Reply:
    ok: bool = False


@dataclass(slots=True)
class SlottedReply:
    error: str | None


class ModelReply(BaseModel):
    success: bool


class StructReply(msgspec.Struct):
    status: str


class TupleReply(NamedTuple):
    amount: int
    error: str | None


class Status(Enum):
    PAID = "paid"
    DECLINED = "failed"


class TextStatus(StrEnum):
    ERROR = "error"


class Code(IntEnum):
    NONE = 0
    SOLD_OUT = 1


@dataclass
class Lazy:
    @property
    def error(self):
        raise AssertionError("a property can run a query, so it must not be read")


@pytest.fixture(autouse=True)
def _forget_earlier_warnings():
    error_results._reported.clear()


def warnings_in(caplog):
    return [each for each in caplog.messages if "any return value counts as success" in each]


@on("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("result", [False, {"error": "Ann's card was declined"}])
async def test_the_warning_is_repeated_only_if_no_caller_receives_the_result(bench, caplog, role, result):
    for _ in range(2):
        assert await run_as(bench, role, lambda _branch: result) is None
    assert len(set(warnings_in(caplog))) == len(warnings_in(caplog)) == (2 if role in WITHOUT_CALLER else 1)
    assert ("raise Refuse" in caplog.text) == (role not in WITHOUT_CALLER)
    assert ("the handler of " in caplog.text) == (role == "event handler")
    assert "Ann" not in caplog.text
    assert alarms(caplog) == []


@on("sqlite")
@pytest.mark.parametrize(
    ("result", "sign"),
    [
        ({"ok": False}, "a result with ok=False"),
        ("error", "the status 'error'"),
        (Status.DECLINED, "the status 'failed'"),
        ({"status": "FAILED"}, "a result with status='FAILED'"),
        ({"status": Status.DECLINED}, "a result with status='failed'"),
        ({"status": TextStatus.ERROR}, "a result with status='error'"),
        ({"error": Code.SOLD_OUT}, "a result whose field 'error' is set"),
        ({"error": SlottedReply("sold out")}, "a result whose field 'error' is set"),
        ((False, None, "sold out"), "a tuple with False and a string"),
        ({"errors": ["sold out"]}, "a result whose field 'errors' is set"),
        ((False, "sold out"), "a tuple with False and a string"),
        (Reply(), "a result with ok=False"),
        (SlottedReply("sold out"), "a result whose field 'error' is set"),
        (ModelReply(success=False), "a result with success=False"),
        (StructReply("error"), "a result with status='error'"),
        (TupleReply(0, "sold out"), "a result whose field 'error' is set"),
        (SimpleNamespace(succeeded=False), "a result with succeeded=False"),
    ],
)
async def test_the_warning_names_the_sign_of_failure(bench, caplog, result, sign):
    assert await run_as(bench, "compensation", lambda _branch: result) is None
    assert [f" returned {sign}, " in each for each in warnings_in(caplog)] == [True]


@on("sqlite")
@pytest.mark.parametrize(
    "result",
    [
        {"ok": True, "errors": ["one line was skipped"]},
        {"error": None, "errors": [], "status": "refunded"},
        {"errors": 2},
        {"status": Status.PAID, "error": Code.NONE},
        {"error": "none"},
        True,
        0,
        None,
        {"sent": False},
        (False, 7),
        Reply(ok=True),
        SlottedReply(None),
        SlottedReply.__new__(SlottedReply),
        TupleReply(5, None),
        Lazy(),
        "no error",
        Status.PAID,
    ],
)
async def test_an_ordinary_result_causes_no_warning(bench, caplog, result):
    assert await run_as(bench, "compensation", lambda _branch: result) is None
    assert warnings_in(caplog) == []
