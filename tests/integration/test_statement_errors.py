"""When a statement of an operation fails, the refusal or the log names the real cause."""

import pytest
from sqlalchemy import select, text

from outlast import Refuse
from tests.support.accounts import Account
from tests.support.mariadb_bench import bench as mariadb_bench
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.roles import PAY, run_as
from tests.support.sqlite_bench import bench as sqlite_bench

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["mariadb_bench", "postgres_bench", "sqlite_bench"]


@pytest.fixture
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


@pytest.mark.parametrize("bench", ["sqlite", "postgres", "mariadb"], indirect=True)
async def test_a_sqlalchemy_statement_on_the_branch_points_to_the_session(bench, caplog):
    def directly(branch):
        branch.execute(text(PAY))

    def in_a_block(branch):
        with branch.session():
            branch.execute(select(Account))

    for work in (directly, in_a_block):
        caplog.clear()
        assert await run_as(bench, "operation", work) == "operation_failed"
        assert "run SQLAlchemy statements with session.execute()" in caplog.text


@pytest.mark.parametrize(
    ("setup", "statement", "message"),
    [
        ("CREATE VIEW total AS SELECT 1 AS n", "UPDATE total SET n = 0", 'cannot update view "total"'),
        ("CREATE MATERIALIZED VIEW report AS SELECT 1 WITH NO DATA", "SELECT * FROM report", "has not been populated"),
        ("CREATE TYPE mood AS ENUM ()", "CREATE TYPE mood AS ENUM ()", 'type "mood" already exists'),
    ],
)
async def test_an_unrelated_error_is_not_blamed_on_prepared_transactions(
    postgres_bench, caplog, setup, statement, message
):
    def work(branch):
        branch.execute(setup)
        branch.execute(statement)

    assert await run_as(postgres_bench, "operation", work) == "operation_failed"
    assert message in caplog.text


async def test_mariadb_logs_the_column_that_cannot_be_null(mariadb_bench, caplog):
    def work(branch):
        branch.execute("UPDATE account SET name = NULL WHERE name = 'ann'")

    with caplog.at_level("INFO"):
        assert await run_as(mariadb_bench, "operation", work) == "constraint: a column cannot be null"
    assert "Column 'name' cannot be null" in caplog.text


async def test_an_exception_can_be_the_reason_of_a_refusal(sqlite_bench):
    def work(_branch):
        raise Refuse(ValueError("no such patient"))

    assert await run_as(sqlite_bench, "operation", work) == "no such patient"
