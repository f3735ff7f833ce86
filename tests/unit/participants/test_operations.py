"""Named operations: what their parameters are given, and what may be returned."""

from decimal import Decimal
from typing import Any

import pytest

from outlast.coordinator.protocol import messages
from outlast.coordinator.protocol.messages import ENLISTED_PAYLOAD
from outlast.coordinator.reading.conversion import Converter
from outlast.participants.manager import BranchId
from outlast.participants.operations import After, Operations, Refuse, Started, outcome_of, result_of

operations = Operations()


@operations.operation("exact")
def exact(_branch: object, amount: Decimal) -> object:
    return amount


@operations.operation("either")
def either(_branch: object, amount: Decimal | float | None = None) -> object:
    return amount


@operations.operation("old")
def old(_branch: object, amount: float, more: Any = None) -> object:
    return amount, more


@operations.operation("count")
def count(_branch: object, amount: int | None) -> object:
    return amount


def run(op: str, amount: str, more: str = "null") -> Any:
    rest = f',"more":{more}' if op == "old" else ""
    return operations.run(None, f'{{"op":"{op}","amount":{amount}{rest}}}'.encode())


@pytest.mark.parametrize(
    ("amount", "wanted"),
    [
        ("12345678901234567.89", "12345678901234567.89"),
        ('"12345678901234567.89"', "12345678901234567.89"),
        ('"19.90"', "19.90"),
        ("19.9", "19.9"),
        ("0.1", "0.1"),
        ("-7", "-7"),
        ("1e-7", "1E-7"),
        ("123456789012345678901234567890", "123456789012345678901234567890"),
    ],
)
def test_a_decimal_has_every_digit(amount: str, wanted: str) -> None:
    found = run("exact", amount)
    assert (type(found), str(found)) == (Decimal, wanted)


@pytest.mark.parametrize(
    "amount",
    ["true", "null", "[1]", '""', '"NaN"', '" 1"', '"1_0"', '"1."', '"1e9999"', '"٣"', f'"{"1" * 1001}"', '"1\\n"'],
)
def test_an_invalid_decimal_is_refused(amount: str) -> None:
    with pytest.raises(Refuse, match="amount of exact must be a decimal"):
        run("exact", amount)


@pytest.mark.parametrize("amount", ['"NaN"', '"-Infinity"'])
def test_the_refusal_of_a_decimal_that_is_not_finite_says_so(amount: str) -> None:
    with pytest.raises(Refuse, match="amount of exact must be a decimal, not NaN or infinity"):
        run("exact", amount)


def test_an_int_parameter_receives_whole_numbers_as_ints() -> None:
    for text in ("2", "2.0", "2e0"):
        assert repr(run("count", text)) == "2"
    for text in ("2.5", "true", '"2"'):
        with pytest.raises(Refuse, match="amount of count must be an integer or null"):
            run("count", text)


def test_a_float_parameter_receives_floats() -> None:
    amount, more = run("old", "12345678901234567.89", '{"rate":0.12345678901234567}')
    assert amount * 2 == 12345678901234567.89 * 2
    assert more["rate"] + 1 == 1.1234567890123457
    assert Decimal(str(more["rate"])) == Decimal("0.12345678901234567")
    assert type(run("either", "19.9")) is float
    assert run("either", "null") is None


def test_a_result_is_bounded_as_utf_8_and_kept_in_ascii() -> None:
    assert result_of(None) is None
    assert result_of("ü" * 4, 10) == b'"' + rb"\u00fc" * 4 + b'"'
    with pytest.raises(Refuse, match="result_too_large: 12 bytes, but the limit is 10"):
        result_of("ü" * 5, 10)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (
            object(),
            (
                "result_not_json: object is not JSON serializable; "
                "return plain data, such as a dict of the fields you need"
            ),
        ),
        (Started, "result_not_json: the function returned the class Started; write Started(), with parentheses"),
        ([float("nan")], "result_not_json: nan is not JSON serializable, at [0]"),
        (
            [{"a": {object}}],
            (
                "result_not_json: type is not JSON serializable, at [0].a; "
                "return plain data, such as a dict of the fields you need"
            ),
        ),
    ],
)
def test_a_result_that_is_not_json_is_refused_with_its_type(value: object, reason: str) -> None:
    with pytest.raises(Refuse) as caught:
        result_of(value)
    assert caught.value.reason == reason


def test_a_result_that_is_nested_too_deeply_is_refused() -> None:
    deep: Any = None
    for _ in range(101):
        deep = [deep]
    with pytest.raises(Refuse, match="result_not_json: nested more than 100 levels deep"):
        result_of(deep)
    for _ in range(5000):
        deep = [deep]
    with pytest.raises(Refuse, match="result_not_json: nested too deeply"):
        result_of(deep)


# ------------------------------------------------------------------------------------------------ undoing


def undoable() -> Operations:
    known = Operations()

    @known.operation("charge")
    def charge(_branch: object, account: str, amount: Decimal, note: str = "none") -> object:
        return [account, str(amount), note]

    @known.undo("charge")
    def refund(branch: object, done: list[str], amount: Decimal, note: str) -> object:
        return branch, done, amount, note

    @known.operation("look")
    def look(_branch: object) -> None:
        pass

    return known


def test_an_undo_is_given_what_was_done_and_the_same_arguments() -> None:
    payload = b'{"op":"charge","account":"ann","amount":"4.50"}'
    assert undoable().run_after(After.UNDO, "db", payload, b'["x"]') == ("db", ["x"], Decimal("4.50"), "none")
    assert undoable().run_after(After.UNDO, "db", payload, None) == ("db", None, Decimal("4.50"), "none")


def test_a_step_without_an_undo_is_refused() -> None:
    assert undoable().run(None, b'{"op":"look"}') is None
    with pytest.raises(Refuse, match=r"^not_undoable: look has no compensation"):
        undoable().run_step(None, b'{"op":"look"}', undoable=True)
    with pytest.raises(Refuse, match=r"^not_undoable"):
        undoable().run_after(After.UNDO, None, b'{"op":"look"}', None)


def test_an_undo_with_a_mismatched_signature_fails_at_registration() -> None:
    def no_done(_branch: object, account: str) -> None: ...
    def unknown(_branch: object, done: object, acount: str) -> None: ...
    def other(_branch: object, done: object, amount: int) -> None: ...
    def fits(_branch: object, done: object) -> None: ...

    for function, why in [
        (no_done, "second parameter must be 'done'"),
        (unknown, "the operation has no parameter 'acount'"),
        (other, "'amount' may be a decimal in the operation"),
    ]:
        known = undoable()
        known.operation("pay")(known._operations["charge"].function)
        with pytest.raises(TypeError, match=why):
            known.undo("pay")(function)
        known.undo("pay")(fits)
    with pytest.raises(ValueError, match="registered twice"):
        undoable().undo("charge")(fits)
    with pytest.raises(ValueError, match="no such operation yet"):
        undoable().undo("nothing")(fits)


def test_only_a_step_can_be_completed_later() -> None:
    key = BranchId("shop-1-1", "b")
    assert outcome_of(key, Started()) == messages.Started(gid="shop-1-1", branch="b")
    assert outcome_of(key, {"a": 1}) == messages.Done(gid="shop-1-1", branch="b", result=b'{"a":1}')
    with pytest.raises(Refuse, match=r"^only_started"):
        result_of(Started())


def test_operations_report_whether_a_refusal_needs_compensation() -> None:
    known = undoable()
    known.operation("call", undo_refused=True)(lambda _branch: None)
    assert not known.undoes_refused(b'{"op":"call"}'), "there is nothing that could undo it"
    known.undo("call")(lambda _branch, done: done)
    assert known.undoes_refused(b'{"op":"call"}')
    assert not any(
        known.undoes_refused(payload)
        for payload in (b'{"op":"charge"}', b'{"op":"other"}', b'{"op":"call","x":1}', b"{")
    )
    known.operation("authorize", undo_refused=True)(lambda _branch: None)
    known.cancel("authorize")(lambda _branch, done: done)
    assert known.undoes_refused(b'{"op":"authorize"}', After.CANCEL)
    assert not known.undoes_refused(b'{"op":"authorize"}'), "in a saga it does not run"


# ------------------------------------------------------------------------------------------------ reserving


def reserving() -> Operations:
    known = undoable()

    @known.operation("hold")
    def hold(_branch: object, account: str, amount: Decimal, note: str = "none") -> object:
        return [account, str(amount), note]

    @known.confirm("hold")
    def take(branch: object, done: list[str] | None, amount: Decimal) -> object:
        return "taken", branch, done, amount

    @known.cancel("hold")
    def give_back(branch: object, done: list[str] | None, account: str, note: str) -> object:
        return "given back", branch, done, account, note

    return known


HOLD = b'{"op":"hold","account":"ann","amount":"4.50"}'


def test_a_confirm_and_a_cancel_are_given_what_was_done_and_the_same_arguments() -> None:
    known = reserving()
    assert known.run(None, HOLD) == ["ann", "4.50", "none"]
    assert known.run_after(After.CONFIRM, "db", HOLD, b'["x"]') == ("taken", "db", ["x"], Decimal("4.50"))
    assert known.run_after(After.CANCEL, "db", HOLD, None) == ("given back", "db", None, "ann", "none")


def test_operations_report_which_payloads_reserve() -> None:
    known = reserving()
    assert known.may_reserve
    assert known.reserves(HOLD)
    assert known.reserves(b'{"op":"hold"}'), "it will be refused as one"
    assert not any(known.reserves(payload) for payload in (b'{"op":"charge"}', b'{"op":"other"}', b"{", b"[]"))
    assert not undoable().may_reserve
    assert not undoable().reserves(HOLD)


def test_a_reservation_cannot_be_a_saga_step() -> None:
    for is_undoable in (True, False):
        with pytest.raises(Refuse, match=r"^only_reserves: "):
            reserving().run_step(None, HOLD, undoable=is_undoable)
    with pytest.raises(Refuse, match=r"^not_undoable: hold has no compensation"):
        reserving().run_after(After.UNDO, None, HOLD, None)
    with pytest.raises(Refuse, match=r"^not_confirmable: charge has no confirm"):
        reserving().run_after(After.CONFIRM, None, b'{"op":"charge","account":"ann","amount":1}', None)


@pytest.mark.parametrize(
    ("given", "why"),
    [("confirm", "not_cancellable: hold has no cancel"), ("cancel", "not_confirmable: hold has no confirm")],
)
def test_half_a_reservation_is_refused_before_anything_is_done(given: str, why: str) -> None:
    known, held = Operations(), []
    known.operation("hold")(lambda _branch: held.append(1))
    getattr(known, given)("hold")(lambda _branch, done: done)
    with pytest.raises(Refuse, match=f"^{why}$"):
        known.run(None, b'{"op":"hold"}')
    assert held == []


def test_an_operation_is_a_step_or_a_reservation_and_not_both() -> None:
    def fits(_branch: object, done: object) -> None: ...
    def other(_branch: object, done: object, amount: int) -> None: ...

    known = reserving()
    for register, name in ((known.undo, "hold"), (known.confirm, "charge"), (known.cancel, "charge")):
        with pytest.raises(ValueError, match="cannot have both a compensation and a confirm or cancel"):
            register(name)(fits)
    with pytest.raises(ValueError, match="the confirm of 'hold' is registered twice"):
        known.confirm("hold")(fits)
    with pytest.raises(ValueError, match="cancel of 'nothing': there is no such operation yet"):
        known.cancel("nothing")(fits)
    known.operation("pay")(known._operations["hold"].function)
    with pytest.raises(TypeError, match="confirm of 'pay': 'amount' may be a decimal in the operation"):
        known.confirm("pay")(other)
    assert not known.reserves(b'{"op":"pay"}'), "a function that did not fit is not registered"


def test_the_run_methods_of_a_subclass_are_called():
    class Wrapped(Operations):
        def run(self, target, payload):
            return "run"

        def run_step(self, target, payload, *, undoable):
            return "step"

        def run_after(self, what, target, payload, result):
            return what.name

    wrapped = Wrapped()
    calls = [wrapped.call(b"{}"), wrapped.call_step(b"{}", undoable=True), wrapped.call_after(After.UNDO, b"{}", None)]
    assert [call.run(object()) for call in calls] == ["run", "step", "UNDO"]


@pytest.mark.parametrize(("given", "sent"), [(None, False), (1, True)])
def test_a_refusal_is_retryable_if_the_value_is_true_in_python(given, sent):
    assert Refuse("busy", retryable=given).retryable is sent


def test_the_refusal_of_an_event_says_that_its_handler_is_missing():
    with pytest.raises(Refuse, match=r"^unknown_operation: placed; .* has no handler for its topic$"):
        Operations().run(None, b'{"op": "placed", "key": "7", "data": {}}')


def test_the_refusal_of_an_enlisted_branch_names_the_likely_mistake():
    with pytest.raises(Refuse, match=r"^unknown_operation: outlast.enlisted; .* name the wrong participant\?$"):
        Operations().run(None, ENLISTED_PAYLOAD)


async def test_an_operations_own_timeout_reaches_a_manager_that_has_its_own_kind_of_branch():
    operations = Operations()

    @operations.operation
    async def ask(branch):
        raise TimeoutError("the tax service")

    with pytest.raises(TimeoutError, match="the tax service"):
        await operations.result(object(), b'{"op": "ask"}', within_s=60, most=100)


@pytest.mark.parametrize(("stored", "restored", "warnings"), [("NaN", "NaN", 1), ("1.50", Decimal("1.50"), 0)])
def test_a_stored_decimal_that_is_not_finite_causes_a_warning(caplog, stored, restored, warnings):
    assert Converter(Decimal).restore(stored, "refund: done") == restored
    assert caplog.text.count("refund: done must be a decimal, not NaN or infinity") == warnings


def refunds_blindly(branch, done, cents: int) -> None:
    branch.execute("UPDATE account SET cents = cents + ?", (cents,))


def refunds_after_success(branch, done, cents: int) -> None:
    if done is not None:
        refunds_blindly(branch, done, cents)


def withdraws_request(branch, done, cents: int) -> None:
    branch.execute("DELETE FROM request WHERE step = ?", (branch.idempotency_key,))


def only_calls_a_service(branch, done, cents: int) -> None:
    str(branch.idempotency_key)


@pytest.mark.parametrize("what", ["undo", "cancel"])
@pytest.mark.parametrize(
    ("undo_refused", "returns", "function", "warning"),
    [
        (True, int, refunds_blindly, "never checks `done`"),
        (True, None, refunds_after_success, "cannot tell success from failure"),
        (True, int, refunds_after_success, None),
        (True, None, only_calls_a_service, None),
        (False, None, refunds_blindly, None),
        (True, Started | None, refunds_blindly, "check for that row"),
        (True, Started, withdraws_request, None),
    ],
)
def test_a_function_that_would_reverse_a_failed_attempt_causes_a_warning(
    caplog, what, undo_refused, returns, function, warning
):
    def charge(branch, cents: int): ...

    charge.__annotations__["return"] = returns
    getattr(Operations().operation(undo_refused=undo_refused)(charge), what)(function)
    assert [warning in each for each in caplog.messages] == ([True] if warning else [])


@pytest.mark.parametrize("undo_refused", [True, False])
def test_outside_effects_in_a_two_phase_commit_cause_one_warning(undo_refused, caplog):
    shop, payload = Operations(), b'{"op": "charge"}'

    @shop.operation(undo_refused=undo_refused)
    def charge(_branch: object) -> int:
        return 1

    @charge.undo
    def refund(_branch: object, done: int | None) -> int | None:
        return done

    shop.call_step(payload, undoable=True)
    assert "two-phase commit" not in caplog.text
    for _ in range(2):
        shop.call(payload)
    assert caplog.text.count("never runs compensations") == undo_refused
