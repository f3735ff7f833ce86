"""`SyncClient`: the calls of `Client` without an event loop, by many threads, after a fork, and at a program's end."""

import asyncio
import gc
import inspect
import itertools
import pickle
import subprocess
import sys
import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta, timezone

import pytest

from outlast import Branch, Client, SyncClient
from outlast.coordinator.client import InvalidRequest, Unavailable
from outlast.coordinator.client.loops import LoopBeside

HELPERS = {"transaction", "close"}
"""What is made otherwise: `transaction` works in the thread that calls it."""


def alive():
    return [thread for thread in threading.enumerate() if thread.name == "outlast-client"]


@pytest.fixture
async def client(node, null):
    await node.register("stock", null.url)
    with SyncClient([node.url]) as client:
        yield client
        await asyncio.to_thread(client.close)


def test_sync_client_has_every_method_of_client():
    calls = {name for name, value in vars(Client).items() if not name.startswith("_") and callable(value)} - HELPERS
    assert calls
    for name in calls:
        assert inspect.signature(getattr(SyncClient, name)) == inspect.signature(getattr(Client, name))


async def test_sync_client_submits_gets_and_lists_transactions(client):
    def work():
        txn = client.submit([Branch("stock", {"n": 1})], wait="ended")
        assert txn.committed
        assert client.get(txn.gid) == client.get(txn.gid, wait="ended")
        other = client.submit([Branch("stock")], wait="ended")
        assert [each.gid for each in client.list(page=1)] == [other.gid, txn.gid]
        in_tokyo = other.started_at.astimezone(timezone(timedelta(hours=9)))
        assert [each.key for each in client.list(since=in_tokyo, participant="stock")] == [other.key]
        assert [each.key for each in client.list(until=in_tokyo.astimezone().replace(tzinfo=None))] == [txn.key]
        assert [each.name for each in client.participants()] == ["stock"]
        with pytest.raises(InvalidRequest):
            client.submit([])
        return client.retries

    assert (await asyncio.to_thread(work)).repeated == 0


async def test_threads_share_one_client(client):
    with ThreadPoolExecutor(16) as threads:
        done = [threads.submit(client.submit, [Branch("stock")]) for _ in range(64)]
        txns = await asyncio.gather(*map(asyncio.wrap_future, done))
    assert len({txn.gid for txn in txns}) == 64
    assert all(txn.committed for txn in txns)
    assert len(alive()) == 1


async def test_a_call_inside_an_event_loop_raises(client):
    with pytest.raises(RuntimeError, match=r"would block the event loop.*use `Client`"):
        client.cluster()


def test_the_constructor_validates_arguments_and_starts_no_thread():
    with pytest.raises(ValueError, match="is not a node's URL"):
        SyncClient(["nonsense"])
    SyncClient(["http://127.0.0.1:1"]).close()
    assert alive() == []


def test_sync_client_times_out_like_client_and_closes_when_collected():
    client = SyncClient(["http://127.0.0.1:1"], patience_s=0.2)
    with pytest.raises(Unavailable):
        client.cluster()
    assert len(alive()) == 1
    del client
    gc.collect()
    for thread in alive():  # the collector may have run there, and then nobody has waited for its end
        thread.join(10)
    assert alive() == []


async def test_close_fails_a_call_in_progress():
    arrived = asyncio.Event()

    async def silent(reader, writer):
        arrived.set()
        await reader.read()
        writer.close()

    server = await asyncio.start_server(silent, "127.0.0.1", 0)
    client = SyncClient([f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"])
    call = asyncio.create_task(asyncio.to_thread(client.cluster))
    await arrived.wait()
    await asyncio.to_thread(client.close)
    with pytest.raises((RuntimeError, asyncio.CancelledError), match="may have taken effect"):
        await call
    with pytest.raises(RuntimeError, match="is closed"):
        await asyncio.to_thread(client.cluster)
    server.close()


async def test_a_call_during_close_does_not_hang(client, monkeypatch):
    def work():
        worker = client._working()  # as another thread's call, which goes on a moment later
        with monkeypatch.context() as patched:
            patched.setattr(worker._beside.loop, "close", lambda: None)
            client.close()
            try:
                with pytest.raises(RuntimeError, match="this client is closed"):
                    worker.wait_for(worker.client.cluster(), 1.0)
            finally:
                patched.undo()
                worker._beside.loop.close()

    await asyncio.to_thread(work)


async def test_a_signal_handler_can_close_the_client_during_a_call(client, monkeypatch):
    def work():
        beside = client._working()._beside
        begin = beside.begin

        def interrupted(call):
            monkeypatch.undo()
            wait = begin(call)
            client.close()  # a signal handler runs in the thread that it interrupts
            return wait

        monkeypatch.setattr(beside, "begin", interrupted)
        with suppress(RuntimeError, CancelledError):
            client.cluster()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    await asyncio.to_thread(thread.join, 30)
    assert not thread.is_alive()
    assert alive() == []


def test_an_exception_from_a_signal_handler_never_hangs_the_loop(request):
    """Raises KeyboardInterrupt at each point in turn at which the waiting thread enters or leaves a function."""
    gc.disable()  # a finalizer must not receive the exception
    request.addfinalizer(gc.enable)
    beside = LoopBeside()

    def interrupt(_frame, event, _argument):
        if event in ("call", "return") and next(events) == point:
            raise KeyboardInterrupt

    for point in itertools.count():
        events, wait = itertools.count(), beside.begin(asyncio.sleep(0.01))
        with suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)
            try:
                wait(30)
            finally:
                sys.setprofile(None)
        beside.begin(asyncio.sleep(0.01))(30)
        if next(events) <= point:
            break
    beside.end()
    assert point > 0


async def test_a_block_that_is_collected_in_the_clients_thread_does_not_hang_the_client(client):
    def rows():
        with client.transaction():
            yield

    abandoned = rows()
    await asyncio.to_thread(next, abandoned)

    async def collect():
        abandoned.close()

    worker = client._share.worker
    with pytest.raises(RuntimeError, match="abandoned and then garbage-collected"):
        await asyncio.to_thread(worker.wait_for, collect(), 30)
    assert (await asyncio.to_thread(client.submit, [Branch("stock")])).committed


def test_fake_threads_raise_a_clear_error(monkeypatch):
    """As with eventlet, whose threads are one and the same."""
    monkeypatch.setattr(threading, "get_native_id", lambda: 7)
    with pytest.raises(RuntimeError, match="needs a thread"):
        SyncClient(["http://127.0.0.1:1"]).cluster()


async def ran(*words):
    """The outcome of a program of its own."""
    words = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", *words]
    done = await asyncio.to_thread(subprocess.run, words, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stdout, done.stderr


AT_EXIT = """
import atexit, sys
from outlast import SyncClient

client = SyncClient([sys.argv[1]])
atexit.register(lambda: print(client.participants()))
client.cluster()
"""


@pytest.mark.slow
async def test_an_exit_handler_can_use_the_client(node):
    assert await ran(AT_EXIT, node.url) == (0, "()\n", "")


INHERITED_LOOP = """
import asyncio, os, sys
from outlast import Client

ports = []

async def ask():
    await client.cluster()
    (origin,) = client._sender._connections._origins.values()
    ports.extend(connection._transport.get_extra_info("sockname")[1] for connection in origin._idle)

loop, client = asyncio.new_event_loop(), Client([sys.argv[1]])
loop.run_until_complete(client.__aenter__())
loop.run_until_complete(ask())
if os.fork() == 0:
    loop.run_until_complete(ask())
    print(len(ports), len(set(ports)), flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
async def test_an_async_client_in_an_inherited_loop_does_not_share_its_parents_connections(node):
    """Otherwise, one process could read the response to another's request."""
    assert await ran(INHERITED_LOOP, node.url) == (0, "2 2\n", "")


GREENLETS = """
from gevent import monkey
monkey.patch_all()

import asyncio, sys
import gevent
from outlast import SyncClient

client, other = SyncClient([sys.argv[1]]), SyncClient([sys.argv[1]])
assert client.cluster().node == client.cluster().node == other.cluster().node
beats = []

def beat():
    while True:
        beats.append(1)
        gevent.sleep()

heart = gevent.spawn(beat)
calls = [gevent.spawn(client.cluster) for _ in range(50)]
gevent.joinall(calls, raise_error=True)
assert len(beats) > 10, "they wait, and do not stop the others"
heart.kill()

async def seven():
    return 7

assert asyncio.run(seven()) == 7, "this thread is free for loops of others"
killed = gevent.spawn(client.cluster)
gevent.sleep()
killed.kill()
other.close()
try:
    other.cluster()
except RuntimeError as error:
    print(error)
"""


@pytest.mark.slow
async def test_greenlets_wait_without_stopping_others(node):
    """Under gevent, and names are looked up there, too."""
    done = await ran(GREENLETS, node.url.replace("127.0.0.1", "localhost"))
    assert done == (0, "this client is closed\n", "")


FORKS = """
import ctypes, os, sys, threading
from outlast import SyncClient

fork = os.fork

client = SyncClient([sys.argv[1]])
me = client.cluster().node if len(sys.argv) > 2 else None

def asked():
    found = client.cluster()
    assert len([thread for thread in threading.enumerate() if thread.name == "outlast-client"]) == 1
    return found

children = []
for _ in range(3):
    child = fork()
    if child == 0:
        asked()
        sys.exit(7)
    asked()
    children.append(child)
for child in children:
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    asked()
print("all is well")
"""


AT_REST = """
import time

def fork():
    threads = [thread.ident for thread in threading.enumerate() if thread.name == "outlast-client"]
    used = None
    while used != (used := [time.clock_gettime(time.pthread_getcpuclockid(each)) for each in threads]):
        time.sleep(0.02)
    return ctypes.PyDLL(None).fork()
"""


@pytest.mark.slow
@pytest.mark.parametrize("before", [(), ("a call before",)])
async def test_a_forked_child_gets_its_own_client(node, before):
    """And a program ends by itself, although nobody closes the client."""
    assert await ran(FORKS, node.url, *before) == (0, "all is well\n", "")


async def test_an_unpickled_client_has_its_own_connections(client):
    def work():
        first = client.submit([Branch("stock")], wait="ended")
        with pickle.loads(pickle.dumps(client)) as other:
            assert other.get(first.gid) == first
        assert client.get(first.gid) == first
        with pytest.raises(RuntimeError, match="this client is closed"):
            pickle.loads(pickle.dumps(other)).get(first.gid)

    await asyncio.to_thread(work)


PROCESS_POOL = """
import sys
from concurrent.futures import ProcessPoolExecutor
from outlast import Branch, SyncClient

with SyncClient([sys.argv[1]]) as client, ProcessPoolExecutor(2) as pool:
    client.cluster()
    results = list(pool.map(client.submit, [[Branch("stock", {"n": n})] for n in range(6)]))
    print(len({txn.gid for txn in results if txn.committed}))
"""


@pytest.mark.slow
async def test_a_client_can_be_passed_to_a_process_pool(client, node):
    assert await ran(PROCESS_POOL, node.url) == (0, "6\n", "")


@pytest.mark.slow
async def test_a_server_may_fork_without_python_s_hooks(node):
    """As uWSGI does. Python still lists its parent's threads then, and would wait for those that look up names.

    Nor does a child know that a thread which wanted Python's lock is gone: it would wait for ever to hand it over. So
    such a server forks when its threads are at rest.
    """
    in_c = FORKS.replace("fork = os.fork", AT_REST).replace("== 1", ">= 1")
    assert await ran(in_c, node.url.replace("127.0.0.1", "localhost"), "a call before") == (0, "all is well\n", "")


@pytest.mark.slow
async def test_a_forked_child_gets_its_own_client_under_gevent(node):
    patched = "from gevent import monkey; monkey.patch_all()\n" + FORKS.replace("== 1", "== 0")
    assert await ran(patched, node.url, "a call before") == (0, "all is well\n", "")
