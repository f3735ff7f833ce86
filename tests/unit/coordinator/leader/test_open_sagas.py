"""The lists of open sagas let participants drop the records of ended sagas, and never those of open ones."""

from typing import Any

import pytest

from outlast.coordinator.leader import open_sagas
from outlast.coordinator.leader.adoption import Adoption
from outlast.coordinator.leader.open_sagas import LATEST_S, LEAST_ENDED
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.transaction import StepKind
from tests.support.clocks import FakeClock
from tests.support.participants import ScriptedParticipant, hang, honest, on, saying
from tests.support.waiting import eventually, turns
from tests.unit.coordinator.leader.led import Led, on_hand
from tests.unit.coordinator.leader.saga_plans import plan, saga

WAIT = StepKind.WAIT


def number(gid: str) -> int:
    parsed = Gid.parse(gid)
    assert parsed is not None
    return parsed.number


def lists(server: ScriptedParticipant) -> list[dict[str, Any]]:
    return [heard.body for heard in server.heard if heard.path == "/open_sagas"]


async def begin(led: Led, *plans: Any) -> str:
    return str((await led.requests.submit(saga(*plans, timeout_s=1e6))).gid)


async def short(led: Led) -> str:
    gid = await begin(led, plan("a"))
    await eventually(lambda: led.ledger.get(gid).ended_at is not None)
    return gid


async def test_a_list_names_the_open_sagas_and_is_sent_when_as_many_have_ended(
    scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_sagas, "LEAST_ENDED", 3)
    async with on_hand() as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        waiting = [await begin(led, plan("w", WAIT, for_ms=10**8), plan("b", after="w")) for _ in range(5)]
        for _ in range(4):
            await short(led)
        await turns()
        assert lists(scripted) == [], "fewer have ended than are open"
        last = await short(led)
        await eventually(lambda: lists(scripted))
        (told,) = lists(scripted)
        assert told == {
            "cluster": "test",
            "epoch": 1,
            "floor": number(last) + 1,
            "open": [number(gid) for gid in waiting],
            "floor_gid": str(Gid.of_number("test", number(last) + 1)),
            "open_gids": waiting,
        }
        await led.requests.abort(waiting[0], "enough", 5)
        for _ in range(4):
            await short(led)
        await eventually(lambda: len(lists(scripted)) == 2)
        assert lists(scripted)[1]["open"] == [number(gid) for gid in waiting[1:]]


async def test_a_list_goes_out_after_some_minutes_and_again_when_it_was_lost(scripted: ScriptedParticipant) -> None:
    clock = FakeClock()
    async with on_hand(clock=clock) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        await short(led)
        await turns(50)
        assert lists(scripted) == []
        told = led.driver._open_sagas._participants["shop"]
        scripted.rule = on("open_sagas", saying({"code": "unavailable"}, 503))
        clock.pass_s(LATEST_S)
        await eventually(lambda: len(lists(scripted)) == 1)
        await eventually(lambda: told.ended == 1)
        scripted.rule = honest
        clock.pass_s(LATEST_S)
        await eventually(lambda: len(lists(scripted)) == 2)
        clock.pass_s(LATEST_S)
        await turns(50)
        assert len(lists(scripted)) == 2, "there is nothing new to tell"


async def test_a_new_leader_sends_no_list_before_it_knows_all_open_sagas(
    scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else what it has not come to yet would count as ended."""
    clock = FakeClock()
    async with on_hand(clock=clock) as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        waiting = [await begin(led, plan("w", WAIT, for_ms=10**8), plan("b", after="w")) for _ in range(3)]
        led.follow("n2")
        await eventually(lambda: not led.driver.leading)
        adopt, held = led.driver._adoption._some, []
        with monkeypatch.context() as patch:
            patch.setattr(Adoption, "_some", lambda _, *numbers: held.append(numbers))
            await led.led()
        await short(led)
        assert led.driver.sagas == 0
        clock.pass_s(LATEST_S)
        await turns(50)
        assert lists(scripted) == []
        adopt(*held[0])
        await eventually(lambda: lists(scripted))
        assert lists(scripted)[0]["open"] == [number(gid) for gid in waiting]


async def test_a_list_has_the_sagas_of_all_participants(
    scripted: ScriptedParticipant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One server has two names. What it hears under one must not say that the sagas of the other have ended."""
    monkeypatch.setattr(open_sagas, "LEAST_ENDED", 1)
    monkeypatch.setattr(open_sagas, "BYTES_AT_ONCE", 1)
    async with on_hand() as led:
        await led.led()
        for name in ("shop", "till"):
            await led.running.register(name, scripted.url)
        waiting = await begin(led, plan("w", WAIT, for_ms=10**8), replace(plan("b", after="w"), participant="till"))
        await begin(led, plan("a"), replace(plan("b"), participant="till"))
        await eventually(lambda: len(lists(scripted)) == 2)
        assert [told["open"] for told in lists(scripted)] == [[number(waiting)]] * 2


async def test_floors_of_two_phase_commit_ignore_sagas(scripted: ScriptedParticipant) -> None:
    async with on_hand() as led:
        await led.led()
        await led.running.register("shop", scripted.url)
        await begin(led, plan("w", WAIT, for_ms=10**8), plan("b", after="w"))
        stamp = led.driver.stamps.current
        assert stamp().floor is None
        scripted.rule = on("commit", hang)
        gid = await led.begin("shop")
        await eventually(lambda: "commit" in scripted.calls(gid))
        assert stamp().floor == gid
        led.follow("n2")
        await eventually(lambda: not led.driver.leading)
        await led.led()
        assert stamp().floor == gid


def test_a_list_is_not_sent_for_each_saga() -> None:
    assert LEAST_ENDED >= 1_000
