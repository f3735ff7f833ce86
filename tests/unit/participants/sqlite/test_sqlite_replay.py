"""An SQLite participant can commit every branch that it prepared, with the same result as running it directly."""

import json
import logging
import random

import apsw
import pytest

from outlast.coordinator.protocol.messages import Acked, Commit, Contradicted, Prepare, Prepared, Refused, Stamp
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.operations import Operations
from outlast.participants.sqlite import SqliteBranch, SqliteManager
from outlast.participants.sqlite import store as sqlite_store
from outlast.participants.sqlite import work as sqlite_work

operations = Operations()


@operations.operation("sql")
def sql(branch: SqliteBranch, statements: list) -> None:
    for statement in statements:
        list(branch.execute(statement))


class Bench:
    """A manager on a new database, another connection to it, and messages in short."""

    def __init__(self, path, schema):
        self.path, self.schema, self.last = path, schema, 0

    async def __aenter__(self):
        self.manager = SqliteManager(self.path, operations, schema=self.schema)
        await self.manager.open()
        self.other = apsw.Connection(str(self.path))
        self.other.execute("PRAGMA foreign_keys = 1; PRAGMA recursive_triggers = 1")
        return self

    async def __aexit__(self, *_):
        self.other.close()
        await self.manager.close()

    async def prepare(self, *statements):
        self.last += 1
        payload = json.dumps({"op": "sql", "statements": statements}).encode()
        message = Prepare(gid=f"shop-1-{self.last}", branch="b", payload=payload)
        (vote,) = await self.manager.handle([Envelope(message, Stamp(epoch=1))])
        return vote

    async def commit(self, *votes):
        return await self.manager.handle([Envelope(Commit(gid=vote.gid, branch="b"), Stamp(epoch=1)) for vote in votes])

    def rows(self, query):
        return self.other.execute(query).fetchall()


# ------------------------------------------------------------------------------------------------ one by one

NAMES = "n(k TEXT NOT NULL PRIMARY KEY COLLATE NOCASE, v INT)"


@pytest.mark.parametrize(
    ("table", "before", "work", "after"),
    [
        (NAMES, "('Ann', 3)", ["UPDATE n SET k = 'ann'"], [("ann", 3)]),
        (NAMES, "('B', 3)", ["UPDATE n SET k = 'b', v = 4"], [("b", 4)]),
        (NAMES, "('B', 3)", ["DELETE FROM n", "INSERT INTO n VALUES ('b', 5)"], [("b", 5)]),
        (f"{NAMES} WITHOUT ROWID", "('Ann', 3)", ["UPDATE n SET k = 'ann'"], [("ann", 3)]),
        (NAMES.replace("NOCASE", "RTRIM"), "('Ann', 3)", ["UPDATE n SET k = 'Ann '"], [("Ann ", 3)]),
        ("n(k NOT NULL PRIMARY KEY, v INT)", "(1, 3)", ["UPDATE n SET k = 1.0"], [(1.0, 3)]),
        (
            "n(k INTEGER PRIMARY KEY, v TEXT UNIQUE)",
            "(1, 'x'), (2, 'y')",
            [
                "UPDATE n SET v = 't' WHERE k = 1",
                "UPDATE n SET v = 'x' WHERE k = 2",
                "UPDATE n SET v = 'y' WHERE k = 1",
            ],
            [(1, "y"), (2, "x")],
        ),
    ],
    ids=["case", "case and more", "gone and back", "without rowid", "a space", "1 and 1.0", "swapped"],
)
async def test_keys_may_be_spelled_anew_and_unique_values_swapped(tmp_path, table, before, work, after):
    async with Bench(tmp_path / "x.db", f"CREATE TABLE {table}; CREATE TABLE o(i INTEGER PRIMARY KEY)") as bench:
        bench.other.execute(f"INSERT INTO n VALUES {before}")
        votes = [await bench.prepare(*work), await bench.prepare("INSERT INTO o VALUES (1)")]
        assert [type(answer) for answer in await bench.commit(*votes)] == [Acked, Acked]
        assert repr(bench.rows("SELECT k, v FROM n ORDER BY k")) == repr(after)
        assert bench.rows("SELECT i FROM o") == [(1,)]


async def test_changes_that_had_a_trial_are_applied_separately_also_when_the_batch_is_rerun(tmp_path, monkeypatch):
    """Some other branch of the batch has ended the whole transaction."""
    schema = "CREATE TABLE n(k INTEGER PRIMARY KEY, v TEXT UNIQUE); INSERT INTO n VALUES (1, 'x'), (2, 'y');"
    schema += "CREATE TABLE r(id INTEGER PRIMARY KEY, t TEXT UNIQUE ON CONFLICT ROLLBACK)"
    async with Bench(tmp_path / "x.db", schema) as bench:
        swap = [
            "UPDATE n SET v = 't' WHERE k = 1",
            "UPDATE n SET v = 'x' WHERE k = 2",
            "UPDATE n SET v = 'y' WHERE k = 1",
        ]
        votes = [await bench.prepare(*swap), await bench.prepare("INSERT INTO r VALUES (1, 'a')")]
        together = []
        monkeypatch.setattr(
            sqlite_store, "replay", lambda db, redos: together.append(len(redos)) or sqlite_work.replay(db, redos)
        )
        loses = json.dumps({"op": "sql", "statements": ["INSERT INTO r VALUES (2, 'b'), (3, 'b')"]}).encode()
        answers = await bench.manager.handle(
            [
                *(Envelope(Commit(gid=vote.gid, branch="b"), Stamp(epoch=1)) for vote in votes),
                Envelope(Prepare(gid="shop-1-9", branch="b", payload=loses), Stamp(epoch=1)),
            ]
        )
        assert [type(answer) for answer in answers] == [Acked, Acked, Refused]
        assert together == [1, 1] * 2
        assert bench.rows("SELECT v FROM n ORDER BY k") == [("y",), ("x",)]


@pytest.mark.parametrize("clause", ["REPLACE", "IGNORE", "ROLLBACK"])
async def test_changes_that_cannot_be_replayed_are_refused(tmp_path, clause):
    schema = f"CREATE TABLE r(id INTEGER PRIMARY KEY, t TEXT UNIQUE ON CONFLICT {clause})"
    async with Bench(tmp_path / "x.db", schema) as bench:
        bench.other.execute("INSERT INTO r VALUES (1, 'x'), (2, 'y')")
        swap = [
            "UPDATE r SET t = 't' WHERE id = 1",
            "UPDATE r SET t = 'x' WHERE id = 2",
            "UPDATE r SET t = 'y' WHERE id = 1",
        ]
        vote = await bench.prepare(*swap)
        assert isinstance(vote, Refused)
        assert vote.reason.startswith("not_allowed: SQLite could not replay these changes: ")
        assert not vote.retryable
        assert bench.rows("SELECT id, t FROM r") == [(1, "x"), (2, "y")]
        assert isinstance(await bench.prepare("UPDATE r SET t = 'z' WHERE id = 1"), Prepared), "it holds no lock"


async def test_invalid_utf_8_fails_only_its_own_branch(tmp_path):
    async with Bench(tmp_path / "x.db", "CREATE TABLE r(id INTEGER PRIMARY KEY, t TEXT UNIQUE)") as bench:
        vote = await bench.prepare("INSERT INTO r VALUES (1, CAST(x'ff41' AS TEXT))")
        assert vote == Refused(
            gid=vote.gid, branch="b", reason="constraint: a text in a changed row is not UTF-8: b'\\xffA'"
        )


async def test_a_row_that_enters_a_partial_index_claims_its_key(tmp_path):
    schema = """
        CREATE TABLE subscription(id INTEGER PRIMARY KEY, customer INT, active INT);
        CREATE UNIQUE INDEX one_active ON subscription(customer) WHERE active;
    """
    async with Bench(tmp_path / "x.db", schema) as bench:
        bench.other.execute("INSERT INTO subscription VALUES (1, 7, 0), (2, 7, 0), (3, 8, 0)")
        first = await bench.prepare("UPDATE subscription SET active = 1 WHERE id = 1")
        second = await bench.prepare("UPDATE subscription SET active = 1 WHERE id = 2")
        assert second.reason.startswith(f"locked: subscription: held by transaction {first.gid} ")
        assert second.retryable
        with pytest.raises(apsw.ConstraintError, match="locked by a prepared transaction"):
            bench.other.execute("UPDATE subscription SET active = 1 WHERE id = 2")
        other = await bench.prepare("UPDATE subscription SET active = 1 WHERE id = 3")
        assert [type(answer) for answer in await bench.commit(first, other)] == [Acked, Acked]


async def test_other_connections_give_no_children_to_a_parent_that_is_about_to_go(tmp_path):
    schema = """
        CREATE TABLE parent(id INTEGER PRIMARY KEY, v INT);
        CREATE TABLE child(id INTEGER PRIMARY KEY, of INT REFERENCES parent(id));
    """
    async with Bench(tmp_path / "x.db", schema) as bench:
        bench.other.execute("INSERT INTO parent VALUES (1, 0), (2, 0); INSERT INTO child VALUES (1, 2)")
        gone = await bench.prepare("DELETE FROM parent WHERE id = 1")
        changed = await bench.prepare("UPDATE parent SET v = 1 WHERE id = 2")
        for statement in ("INSERT INTO child VALUES (2, 1)", "UPDATE child SET of = 1"):
            with pytest.raises(apsw.ConstraintError, match="locked by a prepared transaction: parent"):
                bench.other.execute(statement)
        bench.other.execute("INSERT INTO child VALUES (3, 2)")
        assert [type(answer) for answer in await bench.commit(gone, changed)] == [Acked, Acked]


# ------------------------------------------------------------------------------------------------ older software


def careless(monkeypatch):
    """Changes are stored as a session records them, and nobody tries them: as it once was."""
    monkeypatch.setattr(sqlite_work, "with_deletes_first", lambda *given: given[-1])
    monkeypatch.setattr(sqlite_work, "replay", lambda *_: None)
    monkeypatch.setattr(sqlite_work, "lost_change", lambda *_: None)


async def test_a_branch_that_was_prepared_carelessly_is_committed_all_the_same(tmp_path, caplog):
    schema = f"CREATE TABLE IF NOT EXISTS {NAMES}; CREATE TABLE IF NOT EXISTS o(i INTEGER PRIMARY KEY)"
    with pytest.MonkeyPatch.context() as monkeypatch:
        careless(monkeypatch)
        async with Bench(tmp_path / "x.db", schema) as bench:
            bench.other.execute("INSERT INTO n VALUES ('Ann', 3), ('B', 4)")
            votes = [await bench.prepare(f"UPDATE n SET k = '{name}' WHERE k = '{name}'") for name in ("ann", "b")]
            votes.append(await bench.prepare("INSERT INTO o VALUES (1)"))
    async with Bench(tmp_path / "x.db", schema) as bench:
        assert [type(answer) for answer in await bench.commit(*votes)] == [Acked] * 3
        assert bench.rows("SELECT k, v FROM n ORDER BY k") == [("ann", 3), ("b", 4)]
    assert "ALARM" not in caplog.text


@pytest.mark.parametrize("clause", ["REPLACE", "ROLLBACK"])
async def test_a_branch_that_can_never_commit_harms_and_blames_no_other(tmp_path, caplog, clause):
    schema = f"CREATE TABLE IF NOT EXISTS r(id INTEGER PRIMARY KEY, t TEXT UNIQUE ON CONFLICT {clause})"
    with pytest.MonkeyPatch.context() as monkeypatch:
        careless(monkeypatch)
        async with Bench(tmp_path / "x.db", schema) as bench:
            bench.other.execute("INSERT INTO r VALUES (1, 'x'), (2, 'y')")
            swap = [
                "UPDATE r SET t = 't' WHERE id = 1",
                "UPDATE r SET t = 'x' WHERE id = 2",
                "UPDATE r SET t = 'y' WHERE id = 1",
            ]
            bad, good = await bench.prepare(*swap), await bench.prepare("INSERT INTO r VALUES (3, 'z')")
    async with Bench(tmp_path / "x.db", schema) as bench:
        with caplog.at_level(logging.ERROR):
            answers = await bench.commit(bad, good)
        assert answers == [Contradicted(gid=bad.gid, branch="b", state="prepared"), Acked(gid=good.gid, branch="b")]
        assert bench.rows("SELECT id, t FROM r") == [(1, "x"), (2, "y"), (3, "z")]
    assert f"branch b of {bad.gid} must be committed, but its changes no longer apply" in caplog.text
    assert "connection" not in caplog.text


async def test_a_write_that_bypassed_the_guard_harms_no_other_branch(tmp_path, caplog):
    schema = "CREATE TABLE IF NOT EXISTS r(id INTEGER PRIMARY KEY, t TEXT UNIQUE ON CONFLICT ROLLBACK)"
    async with Bench(tmp_path / "x.db", schema) as bench:
        bad, good = [await bench.prepare(f"INSERT INTO r VALUES ({at}, '{at}')") for at in (1, 2)]
        bench.other.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        bench.other.execute("INSERT INTO r VALUES (3, '1')")
        with pytest.raises(Unavailable, match="rolled back the whole transaction"):
            await bench.commit(bad, good)
        assert [type(answer) for answer in await bench.commit(bad, good)] == [Contradicted, Acked]
        assert bench.rows("SELECT id, t FROM r") == [(2, "2"), (3, "1")]
    assert "ALARM" in caplog.text


# ------------------------------------------------------------------------------------------------ at random

TABLES = {"r": "id, u, v", "w": "a, b, v, u", "n": "k, v", "x": "k, v", "f": "id, p", "p": "id, a, b"}
SCHEMA = """
CREATE TABLE r(id INTEGER PRIMARY KEY, u TEXT UNIQUE, v INT);
CREATE TABLE w(a TEXT, b INT, v INT, u INT UNIQUE, PRIMARY KEY(a, b)) WITHOUT ROWID;
CREATE TABLE n(k TEXT NOT NULL PRIMARY KEY COLLATE NOCASE, v INT);
CREATE TABLE x(k NOT NULL PRIMARY KEY, v UNIQUE ON CONFLICT REPLACE);
CREATE TABLE f(id INTEGER PRIMARY KEY, p INT REFERENCES r(id) ON DELETE SET NULL ON UPDATE CASCADE);
CREATE TABLE p(id INTEGER PRIMARY KEY, a INT, b INT);
CREATE UNIQUE INDEX partly ON p(a) WHERE b > 2;
"""


def statement(chance, tables):
    """Any change of rows that are so few that they meet."""
    one, other, third = (chance.randint(1, 4) for _ in range(3))
    letter = chance.choice(("'a'", "'b'", "'c'", "NULL"))
    name, anew = (chance.choice(("'a'", "'A'", "'b'", "'B'")) for _ in range(2))
    key, value = (chance.choice(("1", "1.0", "'1'", "2", "x'31'")) for _ in range(2))
    changes = {
        "r": [
            f"INSERT INTO r VALUES ({one}, {letter}, {other})",
            f"REPLACE INTO r VALUES ({one}, {letter}, {other})",
            f"UPDATE r SET u = {letter} WHERE id = {one}",
            f"UPDATE r SET id = {other} WHERE id = {one}",
            f"DELETE FROM r WHERE id = {one}",
            "UPDATE r SET v = v + 1",
        ],
        "f": [f"INSERT INTO f VALUES ({one}, {other})", f"UPDATE f SET p = {other} WHERE id = {one}"],
        "w": [
            f"INSERT INTO w VALUES ({name}, {one}, {other}, {third})",
            f"UPDATE w SET u = {other} WHERE b = {one}",
            f"UPDATE w SET b = {other} WHERE a = {name}",
            f"DELETE FROM w WHERE b = {one}",
        ],
        "n": [
            f"INSERT INTO n VALUES ({name}, {one})",
            f"UPDATE n SET k = {anew} WHERE k = {name}",
            f"DELETE FROM n WHERE k = {name}",
        ],
        "x": [
            f"INSERT INTO x VALUES ({key}, {value})",
            f"UPDATE x SET k = {value} WHERE k = {key}",
            f"UPDATE x SET v = {value} WHERE k = {key}",
        ],
        "p": [f"INSERT INTO p VALUES ({one}, {other}, {third})", f"UPDATE p SET b = {other} WHERE id = {one}"],
    }
    return chance.choice(changes[chance.choice(tables)])


def contents(db):
    return {table: sorted(map(repr, db.execute(f"SELECT {columns} FROM {table}"))) for table, columns in TABLES.items()}


def what_works(db, chance, tables, most):
    """Statements that work one after the other; they are done."""
    done = []
    for _ in range(chance.randint(1, most)):
        each = statement(chance, tables)
        try:
            db.execute(each)
        except apsw.ConstraintError:
            continue
        done.append(each)
    return done


async def complaints(path, seed, rounds):
    """Prepares what works directly, with a second branch besides, and commits both: what was not as it should be."""
    chance, found, prepared = random.Random(seed), [], 0
    async with Bench(path, SCHEMA) as bench:
        db = bench.other
        for _ in range(rounds):
            tables = chance.sample(("r", "f", "w", "n", "x", "p"), 2)
            with db:
                for table in ("f", "r", "w", "n", "x", "p"):
                    db.execute(f"DELETE FROM {table}")
                what_works(db, chance, tables, 12)
            db.execute("SAVEPOINT direct")
            first = what_works(db, chance, tables, 5)
            wanted = contents(db)
            db.execute("ROLLBACK TO direct; RELEASE direct; SAVEPOINT direct")
            second = what_works(db, chance, tables, 5)
            db.execute("ROLLBACK TO direct; RELEASE direct")
            asked = [first, second] if chance.random() < 0.5 else [first]
            votes = [vote for work in asked if isinstance(vote := await bench.prepare(*work), Prepared)]
            prepared += len(votes)
            try:
                answers = await bench.commit(*votes)
            except Unavailable as error:
                return [*found, (first, second, error)]
            if any(not isinstance(answer, Acked) for answer in answers):
                return [*found, (first, second, answers)]
            if len(asked) == len(votes) == 1 and contents(db) != wanted:
                found.append((first, contents(db), wanted))
            if db.execute("PRAGMA foreign_key_check").fetchall() or db.execute("PRAGMA integrity_check").get != "ok":
                found.append((first, second, "the database is broken"))
    assert prepared > rounds / 2, "it tries what it is meant to try"
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_committed_branches_have_the_same_effect_as_their_statements_run_directly(tmp_path, seed):
    assert await complaints(tmp_path / "x.db", seed, 150) == []


@pytest.mark.slow
async def test_careless_votes_are_noticed(tmp_path, monkeypatch):
    careless(monkeypatch)
    assert await complaints(tmp_path / "x.db", 0, 300) != []
