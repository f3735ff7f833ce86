"""Contract tests for events, inherited for every database.

A subclass is named `Test...` and provides the fixture `bench`, as for `prepared_contract`.
"""

import json
import re
import time
from typing import Any

import pytest

from outlast.coordinator.protocol.messages import Done, Prepared, Refused
from outlast.participants.events.outbox import CarriesEvents, Census, Outbox, Waiting
from outlast.participants.events.payload import data_of, payload_of
from outlast.participants.events.relay import BATCHED_UNDER_WAY_LIMIT
from outlast.participants.operations import Operations, Refuse
from tests import ROOT
from tests.support.event_data import AWKWARD_VALUES
from tests.support.prepared_contract import Bench, acked
from tests.support.step_contract import do, undo
from tests.support.world import eventually

operations = Operations()


@operations.operation("tell")
def tell(branch: Any, events: list, after_s: float = 0.0, refuse: bool = False) -> None:
    """Publishes events, of each: topic, key and data."""
    for topic, key, data in events:
        branch.publish(topic, key, data, after_s=after_s)
    if refuse:
        raise Refuse("no")


@operations.undo("tell")
def tell_back(branch: Any, done: None, events: list) -> None:
    tell(branch, [["taken_back", key, data] for _, key, data in events])


@operations.operation("ask")
def ask(branch: Any, key: str) -> None: ...


@operations.confirm("ask")
def confirm(branch: Any, done: None, key: str) -> None:
    branch.publish("confirmed", key, {"number": 0})


@operations.cancel("ask")
def cancel(branch: Any, done: None, key: str) -> None:
    branch.publish("cancelled", key, {"number": 0})


def numbered(count: int, key: str = "7", topic: str = "placed") -> list[Any]:
    return [[topic, key, {"number": number}] for number in range(count)]


async def told(bench: Bench, events: list[Any], **more: Any) -> None:
    """A branch has published events, and has committed."""
    gid = bench.gid()
    assert isinstance(await bench.prepare(gid, op="tell", events=events, **more), Prepared)
    assert await bench.commit(gid) == acked(gid)


async def moved(outbox: Outbox, **listeners: list[str]) -> tuple[int, int] | None:
    found = await outbox.published(listeners, 1000)
    return await outbox.move([number for number, _ in found], listeners)


async def heard(outbox: Outbox, listener: str = "stock") -> list[tuple[str, str, Any]]:
    """What waits for a listener: topic, key and number of each."""
    found = await waiting(outbox, listener)
    assert [each.n for each in found] == sorted({each.n for each in found})
    return [(each.topic, each.key, json.loads(each.data)["number"]) for each in found]


async def waiting(
    outbox: Outbox, listener: str = "stock", *, after: int = 0, busy: Any = (), at_most: int = 1000
) -> list[Waiting]:
    return list(await outbox.waiting(listener, after, busy, at_most))


async def deliver_some(outbox: Outbox) -> None:
    """Makes the calls with which the relay moves up to 10 events on the topic `placed`, and delivers up to 2."""
    found = await outbox.published(["placed", "paid"], 10)
    assert await outbox.move([number for number, _ in found], {"placed": ["stock"]})
    events = await waiting(outbox, busy=["busy"], at_most=2)
    assert len(await outbox.left("stock", [each.id for each in events])) == len(events)
    await outbox.delivered([(each.id, "stock") for each in events])
    await outbox.next_of("stock", [each.key for each in events])


def delayed_insert(database: str) -> str:
    """The statement with which the manual publishes an event that is due in 15 minutes."""
    manual = (ROOT / "docs" / "EVENTS.md").read_text()
    (statement,) = re.findall(rf"^-- {database}\b.*\n([^;]+);", manual, re.MULTILINE)
    return str(statement)


def counted(census: Census) -> tuple[dict[str, int], dict[str, int]]:
    published, waits = ({name: each.events for name, each in part.items()} for part in census)
    return published, waits


class OutboxContract:
    """What every database must do with events."""

    database = "SQLite"
    """As the manual calls it."""
    key = "key"
    """How a statement names this column."""
    hour = "3600"
    """As a statement adds it to a time."""
    restart_counter = "DELETE FROM sqlite_sequence"
    """Makes the database number events from 1 again."""

    @pytest.fixture
    async def outbox(self, bench) -> Outbox:
        await bench.restart(operations)
        assert isinstance(bench.manager, CarriesEvents)
        return bench.manager.outbox

    def insert(self, topic: str = "'placed'", key: str = "'7'", data: str = """'{"number": 0}'""") -> str:
        """What an application says that publishes an event."""
        return f"INSERT INTO outlast_outbox(topic, {self.key}, data) VALUES ({topic}, {key}, {data})"

    # ---------------------------------------------------------------------------------------- who publishes

    async def test_an_event_exists_if_and_only_if_its_branch_commits(self, bench, outbox):
        kept, dropped, refused = (bench.gid() for _ in range(3))
        assert isinstance(await bench.prepare(kept, op="tell", events=numbered(1, "kept")), Prepared)
        assert isinstance(await bench.prepare(dropped, op="tell", events=numbered(1, "dropped")), Prepared)
        assert isinstance(await bench.prepare(refused, op="tell", events=numbered(1), refuse=True), Refused)
        assert await outbox.published(["placed"], 10) == []
        assert await bench.abort(dropped) == acked(dropped)
        assert await bench.commit(kept) == acked(kept)
        await moved(outbox, placed=["stock"])
        assert await heard(outbox) == [("placed", "kept", 0)]

    async def test_a_step_publishes_if_it_is_done(self, bench, outbox):
        assert isinstance(await do(bench, bench.gid(), kind="retry", op="tell", events=numbered(2)), Done)
        answer = await do(bench, bench.gid(), kind="retry", op="tell", events=numbered(2), refuse=True)
        assert not isinstance(answer, Done)
        await moved(outbox, placed=["stock"])
        assert await heard(outbox) == [("placed", "7", 0), ("placed", "7", 1)]

    async def test_undos_confirms_and_cancels_publish(self, bench, outbox):
        gids = [bench.gid() for _ in range(3)]
        assert isinstance(await do(bench, gids[0], op="tell", events=numbered(1)), Done)
        assert await undo(bench, gids[0]) == acked(gids[0])
        for gid, end in zip(gids[1:], (bench.commit, bench.abort), strict=True):
            assert isinstance(await bench.prepare(gid, op="ask", key=gid), Prepared)
            assert await end(gid) == acked(gid)
        await moved(outbox, placed=["stock"], taken_back=["stock"], confirmed=["stock"], cancelled=["stock"])
        told = [("placed", "7", 0), ("taken_back", "7", 0), ("confirmed", gids[1], 0), ("cancelled", gids[2], 0)]
        assert await heard(outbox) == told

    async def test_events_keep_the_order_of_a_branch_and_of_branches_that_follow_each_other(self, bench, outbox):
        late = bench.gid()
        assert isinstance(await bench.prepare(late, op="tell", events=numbered(30, "late")), Prepared)
        await told(bench, numbered(5, "others"))
        assert await bench.commit(late) == acked(late)
        await told(bench, numbered(30, "last"))
        await moved(outbox, placed=["stock"])
        found = await heard(outbox)
        assert len(found) == 65
        followed = [(key, number) for _, key, number in found if key != "others"]
        assert followed == [(key, number) for key in ("late", "last") for number in range(30)]

    async def test_a_prepared_branch_keeps_no_events_of_others_waiting(self, bench, outbox):
        gids = [bench.gid() for _ in range(3)]
        for gid in gids:
            assert isinstance(await bench.prepare(gid, op="tell", events=numbered(1, "late")), Prepared)
        await told(bench, numbered(2))
        await moved(outbox, placed=["stock"])
        assert await heard(outbox) == [("placed", "7", 0), ("placed", "7", 1)]
        for gid in gids:
            assert await bench.commit(gid) == acked(gid)
        await moved(outbox, placed=["stock"])
        assert sorted(key for _, key, _ in await heard(outbox)) == ["7", "7", "late", "late", "late"]

    async def test_an_application_publishes_by_an_insert(self, bench, outbox):
        before = time.time()
        await bench.sql(self.insert())
        await bench.sql(self.insert(data="""'{"number": "Grüße 🍵"}'"""))
        census = await outbox.census()
        assert counted(census) == ({"placed": 2}, {})
        assert before - 1 < census.published["placed"].oldest < time.time() + 1
        await moved(outbox, placed=["stock"])
        assert await heard(outbox) == [("placed", "7", 0), ("placed", "7", "Grüße 🍵")]
        first, second = await waiting(outbox)
        assert first.id != second.id

    @pytest.mark.parametrize(
        "wrong",
        [
            {"topic": "''"},
            {"topic": "'Placed'"},
            {"topic": "'placed.'"},
            {"topic": "'order placed'"},
            {"topic": "'placed\n'"},
            {"topic": f"'{'p' * 65}'"},
            {"topic": "'plaçed'"},
            {"topic": "NULL"},
            {"key": "''"},
            {"key": f"'{'7' * 129}'"},
            {"key": "'Grüße'"},
            {"key": "'7\n'"},
            {"key": "NULL"},
            {"data": "'[]'"},
            {"data": "'{'"},
            {"data": "'7'"},
            {"data": "NULL"},
            {"data": f"""'{{"number": "{"7" * 60_000}"}}'"""},
            {"data": f"""'{{"number": "{"ü" * 30_000}"}}'"""},
            {"data": """'{"number": {"$result": "b"}}'"""},
        ],
        ids=lambda wrong: " ".join(f"{name}-{ascii(value)[:20]}" for name, value in wrong.items()),
    )
    async def test_an_undeliverable_event_cannot_be_inserted(self, bench, outbox, wrong):
        with pytest.raises(Exception, match=r"(?i)constraint|too long|null|json"):
            await bench.sql(self.insert(**wrong))
        assert counted(await outbox.census()) == ({}, {})

    async def test_an_application_publishes_for_later_as_the_manual_says(self, bench, outbox):
        later = delayed_insert(self.database)
        for statement in (later, later.replace(" + ", " - ")):
            await bench.sql(statement)
        census = await outbox.census()
        assert counted(census) == ({"order.late": 1}, {})
        assert census.published["order.late"].oldest == pytest.approx(time.time(), abs=10)

    async def test_the_longest_event_is_inserted(self, bench, outbox):
        topic, key, data = "p" * 64, " ~" * 64, json.dumps({"number": "7" * 59_986})
        assert len(data) == 60_000
        await bench.sql(self.insert(f"'{topic}'", f"'{key}'", f"'{data}'"))
        await told(bench, [[topic, key, json.loads(data)]])
        await moved(outbox, **{topic: ["stock"]})
        assert await heard(outbox) == [(topic, key, "7" * 59_986)] * 2

    async def test_the_deepest_event_is_published(self, bench, outbox):
        value: Any = 7
        for _ in range(30):
            value = [value]
        await told(bench, [["placed", "7", {"number": value}]])
        await moved(outbox, placed=["stock"])
        assert await heard(outbox) == [("placed", "7", value)]

    @pytest.mark.parametrize(
        "event", [["Placed", "7", {}], ["placed", "", {}], ["placed", 0.5, {}], ["placed", "7", {"a": "7" * 60_000}]]
    )
    async def test_an_operation_fails_that_publishes_what_could_not_be_delivered(self, bench, outbox, event, caplog):
        answer = await bench.prepare(gid := bench.gid(), op="tell", events=[*numbered(1), event])
        assert answer == Refused(gid=gid, branch="b", reason="operation_failed", retryable=False)
        assert "a topic cannot be" in caplog.text or "an event's key" in caplog.text or "the data of" in caplog.text
        assert counted(await outbox.census()) == ({}, {})

    @pytest.mark.parametrize("value", AWKWARD_VALUES.values(), ids=AWKWARD_VALUES)
    async def test_data_that_the_table_accepts_reaches_the_subscriber(self, bench, outbox, value):
        data = f'{{"value":{value}}}'
        literal = f"'{data}'" if self.database not in ("MariaDB", "MySQL") else f"'{data}'".replace("\\", "\\\\")
        too_much = {"MariaDB": ("[" * 31,), "MySQL": ("[" * 100, AWKWARD_VALUES["too large for a float"])}
        if value.startswith(too_much.get(self.database, ())):
            with pytest.raises(Exception, match=r"CONSTRAINT|Check constraint"):
                await bench.sql(self.insert(data=literal))
            return
        await bench.sql(self.insert(data=literal))
        await moved(outbox, placed=["stock"])
        (event,) = await waiting(outbox)
        assert data_of("placed", payload_of(event.topic, event.key, event.data)) == json.loads(data)

    # ---------------------------------------------------------------------------------------- what the relay asks

    @pytest.mark.parametrize("delivered", [0, 4], ids=["numbers collide", "numbers are lower"])
    async def test_events_keep_their_order_when_the_counter_restarts(self, bench, outbox, delivered):
        events = numbered(12)
        await told(bench, events[:6])
        await moved(outbox, placed=["stock", "mail"])
        for each in (await waiting(outbox))[:delivered]:
            await outbox.delivered([(each.id, "stock")])
        for batch in (events[6:8], events[8:10]):
            await bench.sql(self.restart_counter)
            await told(bench, batch)
            lowest, highest = await moved(outbox, placed=["stock", "mail"])
            assert all(lowest <= each.n <= highest for each in (await waiting(outbox))[-2:])
        # The counter passes the numbers of the oldest copies.
        await told(bench, numbered(10, topic="unheard"))
        await told(bench, events[10:])
        await moved(outbox, placed=["stock", "mail"])
        expected = [("placed", "7", number) for number in range(12)]
        assert await heard(outbox, "stock") == expected[delivered:]
        assert await heard(outbox, "mail") == expected
        assert len({each.id for each in await waiting(outbox, "mail")}) == 12

    async def test_an_event_of_another_key_is_kept_when_the_counter_restarts(self, bench, outbox):
        for key in "abc":
            await bench.sql(self.restart_counter)
            await told(bench, numbered(1, key))
            await moved(outbox, placed=["stock"])
        assert [(each.key, each.first) for each in await waiting(outbox)] == [(key, True) for key in "abc"]

    async def test_an_event_with_a_number_below_one_is_found(self, bench, outbox):
        await bench.sql(self.insert().replace("(topic", "(n, topic").replace("VALUES (", "VALUES (-1, "))
        await moved(outbox, placed=["stock"])
        assert await heard(outbox) == [("placed", "7", 0)]

    async def test_the_first_events_of_some_topics_are_found(self, bench, outbox):
        await told(bench, [*numbered(3), *numbered(2, topic="paid"), *numbered(4, topic="sent")])
        found = await outbox.published(["placed", "sent"], 100)
        assert [topic for _, topic in found] == ["placed"] * 3 + ["sent"] * 4
        assert await outbox.published(["placed", "sent"], 4) == found[:4]

    async def test_an_event_that_is_not_due_waits_in_its_table(self, bench, outbox):
        await told(bench, numbered(1, "later"), after_s=3600.0)
        before = time.time()
        await told(bench, numbered(1, "soon"), after_s=0.3)
        await told(bench, numbered(1, "now"))

        async def two_are_due():
            return len(await outbox.published(["placed"], 10)) == 2

        await eventually(two_are_due, "one more event is due")
        assert time.time() > before + 0.299
        assert counted(await outbox.census()) == ({"placed": 2}, {})
        await moved(outbox, placed=["stock"])
        assert [key for _, key, _ in await heard(outbox)] == ["soon", "now"]

    async def test_an_event_is_not_delayed_when_the_clock_is_set_back(self, bench, outbox):
        """Later ones of its key would overtake it."""
        await told(bench, numbered(1))
        await bench.sql(self.insert())
        await bench.sql(f"UPDATE outlast_outbox SET at = at + {self.hour}, due = due + {self.hour}")
        assert len(await outbox.published(["placed"], 10)) == 2
        assert counted(await outbox.census()) == ({"placed": 2}, {})

    async def test_an_event_follows_what_a_branch_published_that_was_prepared_before(self, bench, outbox):
        first = bench.gid()
        assert isinstance(await bench.prepare(first, op="tell", events=[["placed", "7", {"number": 1}]]), Prepared)
        await told(bench, [["placed", "8", {"number": 0}]])
        await moved(outbox, placed=["stock"])
        assert await bench.commit(first) == acked(first)
        await told(bench, [["placed", "7", {"number": 2}]])
        await moved(outbox, placed=["stock"])
        assert [each for each in await heard(outbox) if each[1] == "7"] == [("placed", "7", 1), ("placed", "7", 2)]

    async def test_each_listener_gets_a_copy_of_what_it_listens_to(self, bench, outbox):
        await told(bench, [*numbered(2), *numbered(1, topic="paid"), *numbered(1, topic="unheard")])
        copies = await moved(outbox, placed=["stock", "mail"], paid=["mail"])
        assert await heard(outbox, "stock") == [("placed", "7", 0), ("placed", "7", 1)]
        assert await heard(outbox, "mail") == [("placed", "7", 0), ("placed", "7", 1), ("paid", "7", 0)]
        numbers = [each.n for each in await waiting(outbox, "stock") + await waiting(outbox, "mail")]
        assert copies == (min(numbers), max(numbers))
        assert counted(await outbox.census()) == ({"unheard": 1}, {"stock": 2, "mail": 3})
        assert await outbox.published(["placed", "paid"], 10) == []

    async def test_an_event_that_is_inserted_once_more_arrives_once(self, bench, outbox):
        columns = f"INSERT INTO outlast_outbox(id, topic, {self.key}, data) VALUES"
        for _ in range(2):
            await bench.sql(f"{columns} ('00000000-0000-4000-8000-000000000007', 'placed', '7', '{{}}')")
            await bench.sql(self.insert())
            await moved(outbox, placed=["stock"])
        assert len(await waiting(outbox)) == 3
        assert counted(await outbox.census()) == ({}, {"stock": 3})

    @pytest.mark.parametrize("together", [False, True])
    async def test_different_events_with_one_id_all_arrive(self, bench, outbox, caplog, together):
        if together and self.database == "SQLite":
            together = False  # its outbox rejects the second insert
        first = "00000000-0000-4000-8000-000000000007"
        events = [("placed", "7", 0), ("placed", "7", 1), ("paid", "7", 0), ("placed", "8", 0)]
        for topic, key, number in [*events, events[0]]:
            values = f"""('{first}', '{topic}', '{key}', '{{"number": {number}}}')"""
            await bench.sql(f"INSERT INTO outlast_outbox(id, topic, {self.key}, data) VALUES {values}")
            if not together:
                await moved(outbox, placed=["stock", "mail"], paid=["stock", "mail"])
        await bench.sql(self.insert(key="'9'"))
        await moved(outbox, placed=["stock", "mail"], paid=["stock", "mail"])
        assert await heard(outbox) == await heard(outbox, "mail") == [*events, ("placed", "9", 0)]
        ids = [each.id for each in await waiting(outbox)]
        assert (ids[0], len(set(ids))) == (first, 5)
        assert caplog.text.count("has the id of a different event") == 3

    @pytest.mark.parametrize("wrong", ["", "order-1700", "7" * 37, "ü" * 32])
    async def test_the_id_of_an_event_is_a_uuid(self, bench, outbox, wrong):
        """It is part of the key under which the cluster knows the event, and of no other."""
        with pytest.raises(Exception, match=r"(?i)constraint|too long"):
            await bench.sql(
                f"INSERT INTO outlast_outbox(id, topic, {self.key}, data) VALUES ('{wrong}', 'placed', '7', '{{}}')"
            )

    async def test_the_first_events_of_keys_that_are_not_busy_are_found(self, bench, outbox):
        await told(bench, [event for key in "abc" for event in numbered(2, key)])
        await moved(outbox, placed=["stock"])
        everything = await waiting(outbox)
        assert [each.key for each in everything] == [*"aabbcc"]
        assert [each.first for each in everything] == [True, False] * 3
        assert await waiting(outbox, busy={"a", "c"}) == everything[2:4]
        assert await waiting(outbox, after=everything[2].n) == everything[3:]
        assert await waiting(outbox, after=everything[0].n, busy=["b"], at_most=2) == [everything[1], everything[4]]

    async def test_the_next_event_of_each_key_is_found(self, bench, outbox):
        await told(bench, [event for key in ("a", "b", "100 %s'") for event in numbered(3, key)])
        await moved(outbox, placed=["stock", "mail"])
        everything = await waiting(outbox)
        await outbox.delivered([(everything[0].id, "stock")])
        found = await outbox.next_of("stock", {"a", "100 %s'", "nothing"})
        assert sorted(found) == [everything[1]._replace(first=True), everything[6]]
        assert await outbox.next_of("nobody", ["a"]) == []
        assert await outbox.next_of("stock", ["b", *map(str, range(BATCHED_UNDER_WAY_LIMIT))]) == [everything[3]]

    async def test_a_delivered_event_is_removed_only_for_its_subscriber(self, bench, outbox):
        await told(bench, numbered(3))
        await moved(outbox, placed=["stock", "mail"])
        first, second, third = (each.id for each in await waiting(outbox))
        await outbox.delivered([(first, "stock"), (third, "stock"), (second, "mail"), (first, "nobody")])
        assert set(await outbox.left("stock", [first, second, third])) == {second}
        assert set(await outbox.left("mail", [first, second])) == {first}
        assert await heard(outbox) == [("placed", "7", 1)]
        assert [each.id for each in await waiting(outbox, "mail")] == [first, third]
        await outbox.delivered([(first, "stock")])

    async def test_an_event_that_has_waited_too_long_is_given_up(self, bench, outbox):
        await told(bench, [*numbered(3), *numbered(2, topic="unheard")])
        await moved(outbox, placed=["stock", "mail"])
        long_ago, soon = time.time() - 3600, time.time() + 3600
        assert await outbox.give_up(topic="unheard", before=long_ago) == 0
        assert await outbox.give_up(listener="stock", before=long_ago) == 0
        assert counted(await outbox.census()) == ({"unheard": 2}, {"stock": 3, "mail": 3})
        assert await outbox.give_up(topic="unheard", before=soon) == 2
        assert await outbox.give_up(listener="stock", before=soon) == 3
        assert counted(await outbox.census()) == ({}, {"mail": 3})

    async def test_the_events_of_a_key_are_listed_while_they_are_in_their_tables(self, bench, outbox):
        before = time.time()
        await told(bench, [*numbered(1), *numbered(1, topic="unheard"), *numbered(1, key="8")])
        await told(bench, numbered(1, topic="late"), after_s=900.0)
        await moved(outbox, placed=["stock", "mail"])
        found = sorted(await outbox.about("7"), key=lambda each: (each.topic, each.listener or ""))
        assert [(each.topic, each.listener) for each in found] == [
            ("late", None), ("placed", "mail"), ("placed", "stock"), ("unheard", None),
        ]  # fmt: skip
        late, *at_once = found
        assert late.due - late.at == pytest.approx(900, abs=1)
        for each in at_once:
            assert before - 1 < each.due < time.time() + 1
        assert [each.at is None for each in found] == [False, True, True, False]
        assert {each.id for each in found[1:3]} == {each.id for each in await waiting(outbox, busy=["8"])}
        assert await outbox.about("none") == []


class ServerOutboxContract(OutboxContract):
    """What database servers must do, where transactions may lock events."""

    async def test_copies_keep_their_numbers_while_the_counter_only_rises(self, bench, outbox):
        """Version 0.2.0 may serve the same tables, and its copies would overtake renumbered ones."""
        late = bench.gid()
        assert isinstance(await bench.prepare(late, op="tell", events=numbered(1)), Prepared)
        await told(bench, [*numbered(1, topic="unheard"), *numbered(2)])
        await moved(outbox, placed=["stock"])
        assert await bench.commit(late) == acked(late)
        await moved(outbox, placed=["stock"], unheard=["stock"])
        assert [each.n for each in await waiting(outbox)] == [1, 2, 3, 4]

    async def test_an_event_stays_if_another_server_takes_the_number_of_its_copy(self, bench, outbox, monkeypatch):
        await told(bench, numbered(1))
        plan = outbox._plan

        async def plan_and_lose_the_number(*arguments):
            monkeypatch.undo()
            copies = await plan(*arguments)
            await bench.sql(
                f"INSERT INTO outlast_delivery(listener, n, id, topic, {self.key}, data, at)"
                f""" VALUES ('stock', {copies[0].n}, '{"0" * 32}', 'placed', '8', '{{"number": 0}}', now())"""
            )
            return copies

        monkeypatch.setattr(outbox, "_plan", plan_and_lose_the_number)
        assert await moved(outbox, placed=["stock"]) is None
        assert await moved(outbox, placed=["stock"]) is not None
        assert await heard(outbox) == [("placed", "8", 0), ("placed", "7", 0)]

    async def test_an_event_is_not_deleted_in_place_of_one_that_had_its_number(self, bench, outbox):
        await told(bench, numbered(1))
        ((number, _),) = await outbox.published(["placed"], 10)
        await bench.sql(self.restart_counter)
        await told(bench, numbered(1, topic="unheard"))
        assert await outbox.move([number], {"placed": ["stock"]}) is None
        assert counted(await outbox.census()) == ({"unheard": 1}, {})

    async def test_deleting_an_event_blocks_no_other_events(self, bench, outbox):
        await told(bench, [*numbered(2, "locked"), *numbered(2, "free")])
        await bench.sql("BEGIN")
        await bench.sql(f"DELETE FROM outlast_outbox WHERE {self.key} = 'locked' AND data LIKE '%0%'")
        for _ in range(2):
            await moved(outbox, placed=["stock"])
            assert await heard(outbox) == [("placed", "free", 0), ("placed", "free", 1)]
        await bench.sql("COMMIT")
        await moved(outbox, placed=["stock"])
        assert ("placed", "locked", 1) in await heard(outbox)
        assert len(await heard(outbox)) == 3
