"""Runs a transaction whose prepare cannot finish, and prints how it ended as JSON. Arguments: source, node URL, DSN.

This is a separate process, because gevent and Django's choice of a driver affect the whole process.
"""

import asyncio
import json
import logging
import sys
from io import StringIO
from operator import methodcaller

INSERT = "INSERT INTO note VALUES (1)"
TIMEOUTS_S = (0.5, 4, 30)
"""On a slow machine, the deadline can pass before the prepare begins. The next attempt then gets more time."""


def on_psycopg(dsn):
    from psycopg_pool import NullConnectionPool

    return NullConnectionPool(dsn, open=True), methodcaller("execute", INSERT)


def on_old_libpq(dsn):
    import psycopg

    psycopg.capabilities.has_cancel_safe = lambda: False
    return on_psycopg(dsn)


def on_gevent(dsn):
    from gevent import monkey

    monkey.patch_all()
    return on_psycopg(dsn)


def on_sqlalchemy(dsn):
    from sqlalchemy import create_engine, text

    return create_engine(dsn.replace("postgresql:", "postgresql+psycopg:")), methodcaller("execute", text(INSERT))


def on_psycopg2(dsn):
    sys.modules["psycopg"] = None  # makes its import fail, as if it were not installed
    from django.conf import settings
    from django.db import connection
    from psycopg2.extensions import parse_dsn

    at = parse_dsn(dsn)
    database = {"NAME": at["dbname"], "USER": at["user"], "HOST": at["host"], "PORT": at["port"]}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
    return connection, lambda given: given.cursor().execute(INSERT)


def transact(url, source, write, timeout_s):
    from outlast import SyncClient

    with (
        SyncClient([url]) as client,
        client.transaction(timeout_s=timeout_s) as tx,
        tx.enlist("notes", source) as given,
    ):
        write(given)


async def transact_on_asyncpg(url, dsn, timeout_s):
    import asyncpg

    from outlast import Client

    async with (
        asyncpg.create_pool(dsn, min_size=1) as pool,
        Client([url]) as client,
        client.transaction(timeout_s=timeout_s) as tx,
        tx.enlist("notes", pool) as connection,
    ):
        await connection.execute(INSERT)


def main(kind, url, dsn):
    source = None if kind == "asyncpg" else globals()[f"on_{kind}"](dsn)
    from outlast import TransactionAborted  # after gevent's patches

    log, reason = StringIO(), None
    logging.basicConfig(stream=log)
    for timeout_s in TIMEOUTS_S:
        try:
            if source is None:
                asyncio.run(transact_on_asyncpg(url, dsn, timeout_s))
            else:
                transact(url, *source, timeout_s)
        except TransactionAborted as error:
            reason = error.result.reason
        if "still preparing" in log.getvalue():
            break
    json.dump({"reason": reason, "log": log.getvalue()}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
