"""The files of the starter projects that `outlast init` writes."""

import secrets
from typing import Final

from .manual import PAGES

_README: Final = """# A shop

Two databases, and purchases that change both of them or neither.

```
outlast up --detach --port 7001
python serve.py &
```

Once it prints `the shop is open`:

```
python buy.py
outlast kill leader
python buy.py
```

The second purchase succeeds even though the leader was killed, because another node has taken over.

| file | purpose |
|---|---|
| `shop.py` | the operations that transactions can run; start here |
| `serve.py` | serves both databases |
| `buy.py` | makes a purchase |
| `test_operations.py` | tests the operations in one process, in milliseconds: `python test_operations.py` |
| `test_shop.py` | makes purchases on a temporary cluster while its leader is killed: `python test_shop.py` |

`outlast down` stops the nodes, and `kill %1` stops `serve.py`. All data is kept. To add your own operations, see
`outlast help QUICKSTART`.
"""

_SHOP: Final = '''"""The operations. Each runs in a transaction of its database, which commits if Outlast decides so."""

from outlast import Operations, Refuse
from outlast.participants.sqlite import SqliteBranch

stock = Operations("stock")
accounts = Operations("accounts")

# These scripts run when a database is new. Later starts add missing tables, but no columns or rows.
STOCK_SCHEMA = """
CREATE TABLE stock(sku TEXT PRIMARY KEY NOT NULL, available INTEGER NOT NULL);
INSERT INTO stock VALUES ('tea', 1000);
"""
ACCOUNTS_SCHEMA = """
CREATE TABLE accounts(name TEXT PRIMARY KEY NOT NULL, cents INTEGER NOT NULL);
INSERT INTO accounts VALUES ('ann', 100000);
"""


@stock.operation
def reserve(branch: SqliteBranch, sku: str, quantity: int) -> None:
    if quantity <= 0:
        raise Refuse("invalid_quantity")
    found = branch.one("SELECT available FROM stock WHERE sku = ?", (sku,))
    if found is None or found[0] < quantity:
        raise Refuse("out_of_stock")  # votes no, so no database is changed
    branch.execute("UPDATE stock SET available = available - ? WHERE sku = ?", (quantity, sku))


@reserve.undo  # the compensation, for sagas: transactions that can take days and hold no locks
def release(branch: SqliteBranch, done: None, sku: str, quantity: int) -> None:
    if not branch.one("UPDATE stock SET available = available + ? WHERE sku = ? RETURNING 1", (quantity, sku)):
        raise LookupError(f"no stock row for {sku}")  # Outlast retries until the row exists


@accounts.operation
def charge(branch: SqliteBranch, name: str, cents: int) -> None:
    if cents < 0:
        raise Refuse("invalid_amount")
    found = branch.one("SELECT cents FROM accounts WHERE name = ?", (name,))
    if found is None or found[0] < cents:
        raise Refuse("insufficient_funds")
    branch.execute("UPDATE accounts SET cents = cents - ? WHERE name = ?", (cents, name))
'''

_SERVE: Final = '''"""Serves both databases until Ctrl-C, and registers them with the cluster."""

import asyncio
import contextlib
import os
from pathlib import Path

import shop

from outlast import Client
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager

NODES = os.environ.get("NODES", "http://127.0.0.1:7001 http://127.0.0.1:7002 http://127.0.0.1:7003").split()
DATA = Path(os.environ.get("SHOP_DATA", Path(__file__).parent))


def managers(folder: Path) -> dict[str, SqliteManager]:
    return {
        "stock": SqliteManager(folder / "stock.db", shop.stock, first_schema=shop.STOCK_SCHEMA),
        "accounts": SqliteManager(folder / "accounts.db", shop.accounts, first_schema=shop.ACCOUNTS_SCHEMA),
    }


async def main() -> None:
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(Client(NODES))
        for name, manager in managers(DATA).items():
            settings = ServerSettings(name=name, coordinators=tuple(NODES))
            participant = await start(manager, settings=settings)
            stack.push_async_callback(participant.stop)
            await client.register(
                name, participant.url, batch=True, topics=participant.topics, operations=participant.operations
            )
        print("the shop is open", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
'''

_BUY: Final = '''"""Buys tea: one transaction over both databases."""

from serve import NODES
from shop import charge, reserve

from outlast import SyncClient


def buy(client: SyncClient, sku: str, quantity: int, cents: int) -> bool:
    """Return whether the purchase committed. If it did not, nothing was reserved or charged."""
    purchase = [reserve.call(sku=sku, quantity=quantity), charge.call(name="ann", cents=cents)]
    txn = client.submit(purchase, wait="ended", tries=5)
    print(txn.gid, "bought" if txn.committed else f"not bought: {txn.reason}")
    return txn.committed


if __name__ == "__main__":
    with SyncClient(NODES) as client:
        buy(client, "tea", 1, 450)
'''

_FAST_TEST: Final = '''"""Tests the operations within this process, in milliseconds. pytest runs it too."""

import tempfile
import unittest
from pathlib import Path

import shop
from buy import buy
from serve import managers

from outlast import Saga, SyncClient
from outlast.testing import local_cluster, rehearse

TEA = shop.reserve.call(sku="tea", quantity=1)


class Operations(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        url = self.enterContext(local_cluster(**managers(self.folder)))
        self.client = self.enterContext(SyncClient([url]))

    def test_a_purchase_changes_both_databases_or_neither(self) -> None:
        self.assertFalse(buy(self.client, "tea", 1000, 10_000_000), "Ann is not that rich")
        self.assertTrue(buy(self.client, "tea", 1000, 450), "all tea is still there")
        self.assertFalse(buy(self.client, "tea", 1, 450), "it is sold out")

    def test_negative_amounts_are_refused(self) -> None:
        self.assertFalse(buy(self.client, "tea", -1, 450))
        self.assertFalse(buy(self.client, "tea", 1, -450))

    def test_unpaid_tea_is_released_after_a_day(self) -> None:
        saga = Saga(retry_errors=True)
        saga.step(TEA)
        saga.wait(86_400)  # local_cluster skips the wait
        saga.step(shop.charge.call(name="ann", cents=10_000_000))
        self.assertFalse(self.client.submit(saga, wait="ended").committed)
        self.assertTrue(buy(self.client, "tea", 1000, 450), "all tea was released")

    def test_the_undo_leaves_nothing_behind(self) -> None:
        rehearse(self.folder / "stock.db", shop.stock, TEA)


if __name__ == "__main__":
    unittest.main()
'''

_TEST: Final = '''"""Buys while the leader is killed, with a temporary cluster and databases. pytest runs it too."""

import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from buy import buy

from outlast import SyncClient

HERE = Path(__file__).parent
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


class TheLeaderDies(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.addCleanup(self.outlast, "down")
        self.nodes = [node["url"] for node in json.loads(self.outlast("up", "--detach", "--json"))["nodes"]]
        serving = subprocess.Popen(
            [sys.executable, str(HERE / "serve.py")],
            env={**os.environ, "NODES": " ".join(self.nodes), "SHOP_DATA": str(self.folder)},
            stdout=subprocess.PIPE,
        )
        self.addCleanup(serving.communicate)
        self.addCleanup(serving.terminate)
        assert serving.stdout is not None
        self.assertEqual(serving.stdout.readline(), b"the shop is open\\n")

    def outlast(self, *words: str) -> str:
        command = ["outlast", *words, "--data", str(self.folder / "cluster")]
        return subprocess.run(
            command, env={**os.environ, "PATH": PATH}, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    def read(self, file: str, query: str) -> int:
        connection = sqlite3.connect(self.folder / file)
        (value,) = connection.execute(query).fetchone()
        connection.close()
        return int(value)

    def test_every_purchase_is_made_in_both_databases_or_in_none(self) -> None:
        with SyncClient(self.nodes) as client:
            bought = [buy(client, "tea", 1, 450) for _ in range(5)]
            self.outlast("kill", "leader")
            bought += [buy(client, "tea", 1, 450) for _ in range(5)]
            self.assertFalse(buy(client, "tea", 1, 10_000_000), "Ann is not that rich")
        self.assertEqual(bought, [True] * 10)
        self.assertEqual(self.read("stock.db", "SELECT available FROM stock"), 1000 - 10)
        self.assertEqual(self.read("accounts.db", "SELECT cents FROM accounts"), 100_000 - 10 * 450)


if __name__ == "__main__":
    unittest.main()
'''

FILES: Final = {
    "README.md": _README,
    "shop.py": _SHOP,
    "serve.py": _SERVE,
    "buy.py": _BUY,
    "test_operations.py": _FAST_TEST,
    "test_shop.py": _TEST,
}


def django_files() -> dict[str, str]:
    """The files of the Django project: the manual's example, with its own secret key."""
    example = PAGES / "examples" / "django_tickets"
    files = {
        str(path.relative_to(example)): path.read_text()
        for pattern in ("README.md", "pytest.ini", "**/*.py")
        for path in sorted(example.glob(pattern))
    }
    settings = "boxoffice/settings.py"
    files[settings] = files[settings].replace("django-insecure-example", f"django-insecure-{secrets.token_urlsafe()}")
    return files | {".gitignore": ".outlast/\n__pycache__/\n*.sqlite3*\n"}
