"""Tests the opening of connections to PostgreSQL."""

import pytest

from outlast.participants.manager import Unavailable
from outlast.participants.postgres.connections import Connections
from outlast.participants.postgres.dial import Dialer
from outlast.participants.prepared.settings import PreparedSettings

pytest_plugins = ["tests.support.postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


async def test_a_connection_that_closes_before_its_setup_is_an_outage(dsn, monkeypatch):
    dial = Dialer.dial

    async def dial_and_lose(self, session):
        connection = await dial(self, session)
        connection.terminate()
        return connection

    connections = Connections(dsn, "public", PreparedSettings(), statements="SELECT 1", accept_unsafe=False)
    try:
        await connections.open()
        monkeypatch.setattr(Dialer, "dial", dial_and_lose)
        with pytest.raises(Unavailable, match="a connection could not be set up"):
            await connections._connect()
    finally:
        await connections.close()
