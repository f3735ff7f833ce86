"""A participant's SQLite file can be used by other connections in its own process, as by those of another process."""

import errno
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path

import apsw
import pytest

from outlast import Operations
from outlast.participants.records.file import RecordFile
from outlast.participants.records.vfs import connect
from outlast.participants.records.vfs.descriptors import OpenFile
from outlast.participants.shop import inventory
from outlast.participants.shop.__main__ import seed_shop
from outlast.participants.shop.audit import audit
from outlast.testing import trial

COUNT = "SELECT count(*) FROM thing"
ADD = "INSERT INTO thing VALUES (zeroblob(100))"
BUSY = (sqlite3.OperationalError, apsw.BusyError)


def with_sqlite3(path):
    return sqlite3.connect(path, timeout=0, isolation_level=None)


def with_apsw(path):
    return apsw.Connection(str(path))


@pytest.fixture(params=[with_sqlite3, with_apsw, connect])
def open_other(request):
    return request.param


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.db"


def opened(path):
    db = connect(path)
    db.pragma("journal_mode", "wal")
    db.pragma("synchronous", "off")
    db.execute("CREATE TABLE IF NOT EXISTS thing(content)")
    return db


@pytest.fixture
def own(path):
    with closing(opened(path)) as db:
        yield db


def count(db):
    return db.execute(COUNT).fetchall()[0][0]


def has_log(path):
    return Path(f"{path}-wal").exists()


def descriptors_in(folder):
    targets = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(link.readlink())
    return [target for target in targets if target.parent == folder]


def test_reader_that_comes_and_goes_sees_every_commit(path, own, open_other):
    for commits in range(1, 4):
        own.execute(ADD)
        with closing(open_other(path)) as other:
            assert count(other) == commits
        assert has_log(path)


def test_writers_exclude_each_other(path, own, open_other):
    with closing(open_other(path)) as other:
        for first, second in ((own, other), (other, own)):
            first.execute("BEGIN IMMEDIATE")
            first.execute(ADD)
            with pytest.raises(BUSY, match="locked"):
                second.execute(ADD)
            first.execute("COMMIT")
        assert count(own) == count(other) == 2


def test_writer_waits_for_another_within_its_busy_timeout(path, own):
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        other.execute("BEGIN IMMEDIATE")
        commit = threading.Timer(0.05, other.execute, ["COMMIT"])
        commit.start()
        own.set_busy_timeout(60_000)
        own.execute(ADD)
        commit.join()
        assert count(other) == 1


def test_checkpoints_respect_readers_in_both_directions(path, own, open_other):
    with closing(open_other(path)) as other:
        for reader, writer in ((other, own), (own, other)):
            reader.execute("BEGIN")
            before = count(reader)
            writer.execute(ADD)
            ((busy, _, _),) = writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            assert (busy, count(reader)) == (1, before)
            reader.execute("COMMIT")
            assert writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall() == [(0, 0, 0)]


def test_rollback_journal_locks_are_respected_in_both_directions(path, open_other):
    with closing(connect(path)) as own, closing(open_other(path)) as other:
        own.execute("CREATE TABLE thing(content)")
        for reader, writer in ((other, own), (own, other)):
            writer.execute("BEGIN")
            writer.execute(ADD)
            reader.execute("BEGIN")
            before = count(reader)
            with pytest.raises(BUSY, match="locked"):
                writer.execute("COMMIT")
            reader.execute("COMMIT")
            writer.execute("COMMIT")
            assert count(reader) == before + 1


def test_copying_the_files_releases_no_lock(path, own, tmp_path_factory):
    own.execute("BEGIN IMMEDIATE")
    shutil.copytree(path.parent, tmp_path_factory.mktemp("copy"), dirs_exist_ok=True)
    with closing(with_sqlite3(path)) as other, pytest.raises(BUSY, match="locked"):
        other.execute(ADD)


def test_closing_releases_no_lock_of_another_connection(path, own, open_other):
    with closing(open_other(path)) as other:
        other.execute("BEGIN IMMEDIATE")
        other.execute(ADD)
        own.close()
        with closing(connect(path)) as again:
            with pytest.raises(apsw.BusyError):
                again.execute(ADD)
            other.execute("COMMIT")
            assert count(again) == 1


def test_log_stays_for_a_connection_that_lost_its_lock_to_a_copy(path, own):
    with closing(with_sqlite3(path)) as other:
        other.execute(ADD)
        path.read_bytes()
        own.close()
        other.execute(ADD)
        with closing(connect(path)) as again:
            assert count(again) == 2


def test_connection_opened_earlier_outlives_restarts_without_a_descriptor_leak(path):
    with closing(with_sqlite3(path)) as other:
        other.execute("CREATE TABLE thing(content)")
        open_descriptors = set()
        for commits in range(1, 6):
            with closing(opened(path)) as own:
                own.execute(ADD)
                assert count(other) == commits
            open_descriptors.add(len(descriptors_in(path.parent)))
        assert len(open_descriptors) == 1
    opened(path).close()
    assert descriptors_in(path.parent) == []
    assert list(path.parent.iterdir()) == [path]


def test_index_of_a_long_log_is_shared(path, own):
    own.pragma("wal_autocheckpoint", 0)
    with closing(with_sqlite3(path)) as other:
        for commits, writer in enumerate((own, other), 1):
            writer.execute("INSERT INTO thing VALUES (zeroblob(4200 * 4096))")  # a region indexes 4096 pages
            assert count(own) == count(other) == commits


def test_shm_file_has_the_mode_of_the_database(path):
    path.touch()
    path.chmod(0o666)
    with closing(opened(path)):
        assert Path(f"{path}-shm").stat().st_mode == path.stat().st_mode


def test_closing_a_replaced_database_leaves_the_log_of_its_successor(path, own):
    for file in path.parent.iterdir():
        file.unlink()
    with closing(opened(path)) as successor:
        successor.execute(ADD)
        own.close()
        with closing(with_sqlite3(path)) as other:
            assert count(other) == 1


def test_statement_whose_function_raises_releases_its_locks(path, own, caplog):
    own.create_scalar_function("fail", lambda: 1 / 0)
    with pytest.raises(apsw.SQLError, match="division by zero"):
        own.execute("INSERT INTO thing VALUES (fail())")
    assert "ZeroDivisionError" in caplog.text
    with closing(with_sqlite3(path)) as other:
        other.execute(ADD)


def test_lock_that_fails_is_an_error_and_never_success(own, monkeypatch, caplog):
    def no_locks(*_):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    with monkeypatch.context() as patched:
        patched.setattr(OpenFile, "lock", no_locks)
        with pytest.raises(apsw.IOError):
            own.execute(ADD)
    assert "No locks available" in caplog.text
    assert count(own) == 0


def test_kernel_without_ofd_locks_gets_standard_locking_and_a_warning(path, monkeypatch, caplog):
    monkeypatch.setattr("outlast.participants.records.vfs.descriptors._F_OFD_GETLK", 9999)
    with closing(opened(path)) as own:
        own.execute(ADD)
        assert count(own) == 1
    assert "no OFD locks" in caplog.text


def test_path_that_cannot_be_opened_is_reported_by_sqlite(tmp_path):
    with pytest.raises(apsw.CantOpenError):
        connect(tmp_path / "missing" / "shop.db")


async def test_record_file_keeps_its_log_when_the_application_reads_it(path):
    records = RecordFile(path)
    await records.open()
    try:
        with closing(with_sqlite3(path)) as other:
            assert other.execute("SELECT count(*) FROM sqlite_schema").fetchone()[0] > 0
        assert has_log(path)
    finally:
        await records.close()


@pytest.mark.slow
def test_concurrent_writers_and_checkpoints_lose_nothing(path, own):
    rounds, errors = 300, []
    own.execute("INSERT INTO thing VALUES (0)")

    def increment(open_connection):
        try:
            for _ in range(rounds):
                with closing(open_connection(path)) as db:
                    db.execute("PRAGMA busy_timeout = 60000").fetchall()
                    db.execute("PRAGMA synchronous = off")
                    db.execute("BEGIN IMMEDIATE")
                    ((value,),) = db.execute("SELECT content FROM thing").fetchall()
                    db.execute("UPDATE thing SET content = ?", (value + 1,))
                    db.execute("COMMIT")
                    if open_connection is connect:
                        db.execute("PRAGMA wal_checkpoint").fetchall()
        except (sqlite3.Error, apsw.Error) as error:
            errors.append(error)

    threads = [threading.Thread(target=increment, args=[each]) for each in (connect, connect, with_sqlite3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert own.execute("SELECT content FROM thing").get == 3 * rounds
    assert own.pragma("integrity_check") == "ok"


# ------------------------------------------------------------------------------------------------ whole processes

KILLED_AFTER_READING = """
import asyncio, os, signal, sqlite3, sys
from outlast.coordinator.protocol.messages import Do, Stamp
from outlast.participants.manager import Envelope
from outlast.participants.operations import Operations
from outlast.participants.sqlite import SqliteManager

operations = Operations()

@operations.operation("add")
def add(branch):
    branch.execute("INSERT INTO thing VALUES (NULL)")

@operations.undo("add")
def remove(branch, done):
    branch.execute("DELETE FROM thing")

async def main(path, vfs):
    manager = SqliteManager(path, operations, schema="CREATE TABLE thing(n INTEGER PRIMARY KEY)", vfs=vfs or None)
    await manager.open()
    for number in range(3):
        step = Do(gid=f"test-1-{number}", branch="b", payload=b'{"op": "add"}')
        await manager.handle([Envelope(step, Stamp(epoch=1, floor=None))])
        reader = sqlite3.connect(path)
        reader.execute("SELECT * FROM thing").fetchall()
        reader.close()
    os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main(*sys.argv[1:]))
"""

KILLED_WITH_A_CHILD = """
import os, signal, sys
from pathlib import Path
from outlast.participants.records.vfs import connect

db = connect(Path(sys.argv[1]))
db.execute("INSERT INTO thing VALUES (1)")
if os.fork() == 0:
    db.close()
    os._exit(0)
os.wait()
db.execute("INSERT INTO thing VALUES (2); BEGIN IMMEDIATE")
if os.fork() == 0:
    print("the child runs", flush=True)
    sys.stdin.read()
    os._exit(0)
os.kill(os.getpid(), signal.SIGKILL)
"""

ENDS_WITHOUT_CLOSING = """
import sys
from pathlib import Path
from outlast.participants.records.vfs import connect

db = connect(Path(sys.argv[1]))
db.execute("INSERT INTO thing VALUES (1); BEGIN; INSERT INTO thing VALUES (2)")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("vfs", "kept"), [("", 3), pytest.param("unix", 1, id="known-bad: POSIX locks")])
def test_commits_survive_a_kill_after_the_application_has_read_the_file(path, vfs, kept):
    ended = subprocess.run([sys.executable, "-c", KILLED_AFTER_READING, path, vfs], check=False)
    assert ended.returncode == -signal.SIGKILL
    with closing(connect(path)) as db:
        assert count(db) == kept


@pytest.mark.slow
def test_forked_child_neither_deletes_the_log_nor_keeps_the_locks(path):
    opened(path).close()
    command = [sys.executable, "-c", KILLED_WITH_A_CHILD, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout.readline() == "the child runs\n"
        assert parent.wait() == -signal.SIGKILL
        with closing(connect(path)) as db:
            db.execute(ADD)
            assert count(db) == 3


@pytest.mark.slow
def test_process_can_exit_with_an_open_connection(path):
    opened(path).close()
    ended = subprocess.run([sys.executable, "-c", ENDS_WITHOUT_CLOSING, path], capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, b"")
    with closing(connect(path)) as db:
        assert count(db) == 1


def test_a_trial_keeps_the_locks_of_the_applications_connection(tmp_path):
    path = tmp_path / "app.db"
    with closing(with_sqlite3(path)) as application:
        application.executescript("PRAGMA journal_mode = WAL; CREATE TABLE thing(content)")
        with trial(path, Operations()) as copy:
            assert copy.rows(COUNT) == [(0,)]
        # A connection that finds no other lock deletes the write-ahead log when it closes.
        for expected in (0, 1):
            with closing(connect(path)) as participant:
                assert participant.execute(COUNT).get == expected
            application.execute(ADD)


def test_an_audit_of_the_shop_keeps_the_locks_of_the_applications_connection(tmp_path):
    seed_shop(tmp_path, skus=1, stock=5, accounts=1, balance_cents=5)
    path = tmp_path / inventory.DATABASE
    with closing(with_sqlite3(path)) as application:
        application.executescript("PRAGMA journal_mode = WAL; CREATE TABLE thing(content)")
        assert audit(tmp_path).stock_available == 5
        application.execute(ADD)
        with closing(connect(path)) as participant:
            assert count(participant) == 1
