"""No operation inherits a user variable, even if the server does not report its assignment."""

from dataclasses import replace
from functools import partial

import pytest

from outlast.participants.mariadb import session
from outlast.participants.mariadb.dial import connect
from outlast.participants.mariadb.dsn import Address
from outlast.participants.mariadb.pool import Pool
from outlast.participants.mariadb.user_variables import UserVariables
from outlast.participants.sandbox import LIMITS
from tests.support.mariadb_bench import emptied, stocked
from tests.support.roles import ROLES, run_as

pytest_plugins = ["tests.support.mariadb_fixtures"]

ASSIGNMENTS = ["SELECT by_into()", "SELECT by_operator()", "SELECT empty_text()", "INSERT INTO visit VALUES (NULL)"]


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database, work_connections=1)
    await bench.sql(
        "CREATE FUNCTION by_into() RETURNS INT NO SQL BEGIN SELECT 'acme' INTO @`the tenant`; RETURN 1; END",
        "CREATE FUNCTION by_operator() RETURNS INT NO SQL RETURN LENGTH(@`the tenant` := REPEAT(0xFF, 5000))",
        "CREATE FUNCTION empty_text() RETURNS INT NO SQL RETURN LENGTH(@`the tenant` := '')",
        "CREATE FUNCTION has_tenant() RETURNS INT NO SQL RETURN @`the tenant` IS NOT NULL",
        "CREATE TABLE visit (id INT AUTO_INCREMENT PRIMARY KEY) ENGINE=InnoDB",
        "CREATE TRIGGER visited BEFORE INSERT ON visit FOR EACH ROW SELECT 7 INTO @`the tenant`",
    )
    yield bench
    await emptied(bench)


async def inherited(bench, assignment):
    """For an operation of each kind, whether the variable was already set when the operation began."""
    found = []

    async def assign(branch):
        found.extend(await branch.one("SELECT has_tenant()"))  # an @ in the SQL would cause a reset
        await branch.execute(assignment)
        assert await branch.one("SELECT has_tenant()") == (1,)

    for role in ROLES:
        assert await run_as(bench, role, assign) is None, role
    return found


async def test_variables_of_functions_and_triggers_are_cleared(bench):
    for assignment in ASSIGNMENTS:
        assert await inherited(bench, assignment) == [0] * len(ROLES), assignment


@pytest.fixture(params=["SELECT variable_name FROM no_such_table", "SELECT 'none' FROM DUAL WHERE 0"])
def hidden_variables(request, monkeypatch):
    """Imitates a server that rejects the query for variables, and one that lists none."""
    monkeypatch.setattr(
        session, "UserVariables", lambda run, flavor: UserVariables(run, replace(flavor, user_variables=request.param))
    )


async def test_variables_are_cleared_if_the_server_does_not_list_them(hidden_variables, bench):
    assert await inherited(bench, ASSIGNMENTS[0]) == [0] * len(ROLES)


async def test_the_time_zone_from_init_connect_outlasts_a_changed_session(each_server, each_database, bench):
    # The server skips init_connect for administrators, so the setting affects only this test's user.
    user = f"{each_database}_user"
    await bench.sql(
        f"CREATE USER {user}@localhost",
        f"GRANT SELECT ON {each_database}.* TO {user}@localhost",
        "SET GLOBAL init_connect = 'SET time_zone = \"+09:00\"'",
    )
    pool = Pool(1, partial(connect, replace(Address.parse(bench.dsn), user=user, password=""), LIMITS))
    try:
        for _ in range(2):
            connection = await pool.acquire(None)
            assert list(await connection.rows("SELECT @@time_zone")) == [("+09:00",)]
            connection.changed = True
            await connection.tidy()
            pool.release(connection)
    finally:
        await bench.sql("SET GLOBAL init_connect = ''", f"DROP USER {user}@localhost")
        await pool.close()
