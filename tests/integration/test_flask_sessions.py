"""Flask-SQLAlchemy's `db.session` works in the branch, and changes that miss the branch are reported."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from sqlalchemy import event, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from outlast import Refuse, outside_branch
from outlast.participants.calls.running import recorded_alarms
from outlast.participants.sqlalchemy.scoped import as_current_session
from tests.support.flask_project import flask_project
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import run_as
from tests.support.sqlite_bench import bench as sqlite_bench

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench", "sqlite_bench"]


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


@pytest.fixture
def project(tmp_path):
    """Its own engine has a copy of Ann's account, which shows what the same code does without Outlast."""
    with flask_project(f"sqlite:///{tmp_path}/flask.db") as project:
        with project.app.app_context():
            project.db.create_all()
            project.db.session.add(project.Account(name="ann", balance=100))
            project.db.session.commit()
        yield project


async def test_flask_code_gives_the_same_result_in_a_branch(bench, project):
    db = project.db

    @event.listens_for(db.session, "after_flush")
    def charge_fee(_session, _context):
        db.session.execute(text("UPDATE account SET balance = balance - 1 WHERE name = 'ann'"))

    def pay():
        project.account("ann").balance -= 10
        db.session.commit()
        db.get_or_404(project.Account, "ann").balance -= 10

    def work(branch):
        with project.app.app_context():
            before = db.session()
            with branch.session(db.session):
                pay()
            assert db.session() is before

    def refuse(branch):
        work(branch)
        raise Refuse("no")

    with recorded_alarms() as alarms:
        assert await run_as(bench, "operation", refuse) == "no"
        assert await run_as(bench, "operation", work) is None
    assert alarms == []
    with project.app.app_context():
        pay()
        db.session.commit()
        assert project.account("ann").balance == await bench.balance("ann") == 78


@pytest.mark.parametrize("bench", ["sqlite", "postgres"], indirect=True)
@pytest.mark.parametrize("habit", ["no argument", "loaded earlier", "nested context", "remove"])
async def test_changes_that_miss_the_branch_cause_an_alarm(bench, project, habit):
    def work(branch):
        with project.app.app_context(), ExitStack() as stack:
            earlier = project.account("ann")
            stack.enter_context(branch.session(None if habit == "no argument" else project.db.session))
            if habit == "nested context":
                stack.enter_context(project.app.app_context())
            elif habit == "remove":
                project.db.session.remove()
            (earlier if habit == "loaded earlier" else project.account("ann")).balance -= 10

    with recorded_alarms() as alarms:
        assert await run_as(bench, "operation", work) is None
    assert ["left unsaved changes to Account" in each for each in alarms] == [True]


@pytest.mark.parametrize("habit", ["forgotten", "rolled back", "declared"])
async def test_a_session_that_stays_open_is_checked_too(sqlite_bench, project, habit):
    session = Session()

    def work(branch):
        with outside_branch() if habit == "declared" else ExitStack():
            session.add(project.Account(name="new"))
        if habit == "rolled back":
            session.rollback()

    with recorded_alarms() as alarms:
        assert await run_as(sqlite_bench, "operation", work) is None
    assert len(alarms) == (habit == "forgotten")


async def test_a_model_of_another_database_fails_the_operation(sqlite_bench, project, caplog):
    def work(branch):
        with project.app.app_context(), branch.session(project.db.session):
            project.db.session.add(project.Audit())

    assert await run_as(sqlite_bench, "operation", work) == "operation_failed"
    assert "For a database in SQLALCHEMY_BINDS" in caplog.text


@pytest.mark.parametrize("scope", [None, lambda: "shared"], ids=["per thread", "shared"])
def test_concurrent_blocks_never_share_a_session(scope):
    scoped, both = scoped_session(sessionmaker(), scope), threading.Barrier(2, timeout=60)
    before, sessions = scoped(), [Session(), Session()]

    def current_in_block(session):
        with as_current_session(scoped, session):
            both.wait()
            current = scoped()
            both.wait()
        return current

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(current_in_block, sessions)) == sessions
    assert scoped() is before


@pytest.mark.parametrize("saves_with", [None, "add", "merge"])
async def test_a_change_after_the_block_is_saved_or_reported(bench, project, saves_with):
    def work(branch):
        with project.app.app_context():
            with branch.session(project.db.session):
                ann = project.account("ann")
            with branch.session(project.db.session) as session:
                ann.balance -= 10
                if saves_with:
                    getattr(session, saves_with)(ann)

    with recorded_alarms() as alarms:
        assert await run_as(bench, "operation", work) is None
    assert await bench.balance("ann") == (90 if saves_with else 100)
    assert ["changed Account.balance after" in each for each in alarms] == ([] if saves_with else [True])


async def test_the_open_session_of_another_thread_is_not_checked(sqlite_bench, project):
    session = Session()

    def work(branch):
        thread = threading.Thread(target=session.add, args=[project.Account(name="new")])
        thread.start()
        thread.join()

    with recorded_alarms() as alarms:
        assert await run_as(sqlite_bench, "operation", work) is None
    assert alarms == []
