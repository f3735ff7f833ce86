"""MariaDB and MySQL servers for tests, and plain connections to them."""

import asyncio
from pathlib import Path

import asyncmy
import pytest

from outlast.cluster.lab.servers.mariadb import MariaDbServer
from outlast.cluster.lab.servers.mysql import MySqlServer
from outlast.cluster.lab.servers.server import server_folder
from outlast.cluster.local.process import ProcessTrouble
from tests.support.database_folders import database_folder

KINDS = ("mariadb", "mysql")
MYSQL_TEMPLATES = Path(__file__).parents[2] / ".pytest_cache" / "mysql"


class Connection:
    """A plain connection of a test: what the server does, not what the adapter makes of it."""

    def __init__(self, connection):
        self.raw = connection
        self.id = connection.thread_id()

    async def run(self, *statements):
        """The rows of the last one, or how many it changed."""
        for statement in statements:
            async with self.raw.cursor() as cursor:
                changed = await cursor.execute(statement)
                answer = list(await cursor.fetchall()) if cursor.description else changed
        return answer

    async def error(self, statement):
        """The number of the error that it raises."""
        with pytest.raises(asyncmy.errors.MySQLError) as caught:
            await self.run(statement)
        return caught.value.args[0]

    async def close(self):
        await self.raw.ensure_closed()


_LOOK_S = 0.15
"""What InnoDB shows of its transactions is a copy, made anew only when nobody has looked for a tenth of a second."""


async def innodb_shows(connection, condition):
    """Whether it shows a transaction with that; looks once, when there is something new to be seen."""
    await asyncio.sleep(_LOOK_S)
    return bool(await connection.run(f"SELECT 1 FROM information_schema.innodb_trx WHERE {condition}"))


async def connect(server, database):
    """As the owner of all."""
    raw = await asyncmy.connect(unix_socket=str(server.socket), user="root", database=database, autocommit=True)
    return Connection(raw)


def new_server(kind="mariadb", **settings) -> MariaDbServer:
    """A server that is not started yet. Skips the test if that kind of server is not installed."""
    # In /dev/shm, MariaDB maps its log into memory, so a kill would not lose what the server has failed to flush.
    folder = server_folder("outlast-mdb-") if kind == "mariadb" else database_folder("outlast-mdb-")
    options = {name.replace("_", "-"): value for name, value in settings.items()}
    try:
        if kind == "mysql":
            return MySqlServer(folder, settings=options, templates=MYSQL_TEMPLATES)
        return MariaDbServer(folder, settings=options)
    except ProcessTrouble as error:
        folder.rmdir()
        pytest.skip(str(error))


def only_on(kind):
    """Marks a test that uses the fixture `each_server`, but applies to only one kind of server."""
    return pytest.mark.parametrize("each_server", [kind], indirect=True)


WITHDRAW = """
CREATE PROCEDURE withdraw(amount int) BEGIN
  DECLARE failed bool DEFAULT false;
  DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET failed = true;
  UPDATE account SET balance = balance - amount WHERE name = 'ann';
  IF amount > 50 THEN SIGNAL SQLSTATE '45000'; END IF;
  IF failed THEN ROLLBACK; ROLLBACK; END IF;
END
"""
"""Above 50, it rolls back twice, as nested procedures would. Its handler swallows XA's rejection of that."""
