"""A participant mounted in a web application answers like a standalone server, and shares its lifetime."""

import asyncio
import contextlib
import gzip
import json
import shutil
import ssl
import sys

import aiohttp
import apsw
import pytest
from aiohttp import web
from django.conf import settings as django_settings
from django.core.asgi import get_asgi_application
from django.http import JsonResponse
from django.urls import path
from fastapi import FastAPI
from starlette.applications import Starlette

from outlast import Branch, Client, MountedParticipant, Operations
from outlast.coordinator.wire import batch_to_bytes
from outlast.participants.null import NullManager
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings, SettingsError
from outlast.participants.sqlite import SqliteManager
from tests.support.certificates import Pki, acceptor
from tests.support.waiting import eventually
from tests.support.web import on_aiohttp, on_uvicorn

TOKEN = "let-me-in"


class Noted(NullManager):
    """Remembers whether it is open."""

    def __init__(self):
        super().__init__()
        self.life = []

    async def open(self):
        self.life.append("open")
        return await super().open()

    async def close(self):
        self.life.append("closed")


def hello(request):
    return JsonResponse({"hello": "Django"})


urlpatterns = [path("hello", hello)]


def django(participant):
    if not django_settings.configured:  # by another test of this process
        django_settings.configure()
    for name, value in {"ROOT_URLCONF": __name__, "ALLOWED_HOSTS": ["*"], "SECRET_KEY": "for tests"}.items():
        setattr(django_settings, name, value)
    return on_uvicorn(participant.asgi(get_asgi_application(), at="/outlast"))


def fastapi(participant):
    app = FastAPI(lifespan=participant.lifespan)
    app.get("/hello")(lambda: {"hello": "FastAPI"})
    app.mount("/outlast", participant.asgi())
    return on_uvicorn(app)


def around_starlette(participant):
    """Whose own lifespan goes on."""
    return on_uvicorn(participant.asgi(Starlette(lifespan=none_of_ours), at="/outlast"))


@contextlib.asynccontextmanager
async def none_of_ours(app):
    yield


def of_aiohttp(participant):
    app = web.Application(client_max_size=100)
    app.add_routes(participant.routes("/outlast"))
    app.cleanup_ctx.append(participant.lifespan)
    return on_aiohttp(app)


GOOD = {"gid": "shop-1-1", "branch": "b", "epoch": 1}
PREPARE = {**GOOD, "payload": "x" * 1000}
MANY = batch_to_bytes([{"call": "prepare", **GOOD, "gid": f"shop-1-{n}"} for n in range(2, 5)])
QUESTIONS = [
    ("POST", "/prepare", PREPARE, {}),
    ("POST", "/batch", MANY[1], {"Content-Type": MANY[0]}),
    ("POST", "/commit", GOOD, {}),
    ("POST", "/abort", {**GOOD, "gid": "shop-1-2"}, {"Authorization": f"bearer {TOKEN}"}),
    ("POST", "/commit", gzip.compress(json.dumps(GOOD).encode()), {"Content-Encoding": "gzip"}),
    ("POST", "/commit", gzip.compress(b" " * 100_000), {"Content-Encoding": "gzip"}),
    ("POST", "/prepare", b"{", {}),
    ("POST", "/prepare", b" " * 3000, {}),
    ("POST", "/prepare", GOOD, {"Content-Type": "text/plain"}),
    ("POST", "/prepare", GOOD, {"Content-Type": "Application/JSON; charset=utf-8"}),
    ("POST", "/do", {**GOOD, "kind": "step"}, {}),
    ("POST", "/branches", {}, {}),
    ("GET", "/prepare", None, {}),
    ("DELETE", "/healthz", None, {}),
    ("GET", "/nowhere", None, {}),
    ("GET", "/", None, {}),
    ("GET", "/branches?gid=shop-1-3&gid=shop-1-4", None, {}),
    ("GET", "/branches?gid=other-1-3&gid=shop-1-4", None, {}),
    ("GET", "/branches?before=%73hop-1-4", None, {}),
    ("HEAD", "/healthz", None, {"Authorization": ""}),
    ("GET", "/healthz", None, {"Authorization": ""}),
    ("GET", "/branches", None, {"Authorization": ""}),
    ("GET", "/branches", None, {"Authorization": "Bearer nonsense"}),
    ("GET", "/branches", None, {"Authorization": "Basic nonsense"}),
]
SAID = ("Content-Type", "Allow", "WWW-Authenticate", "Retry-After", "Content-Length")


async def answers(url):
    """To all questions, one after the other."""
    found = []
    async with aiohttp.ClientSession() as session:
        for method, where, body, headers in QUESTIONS:
            data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
            wanted = {"Content-Type": "application/json", "Authorization": f"Bearer {TOKEN}"} | headers
            async with session.request(method, url + where, data=data, headers=wanted) as response:
                said = {name: response.headers.get(name) for name in SAID}
                raw = await response.read()
                if method == "GET":
                    assert said.pop("Content-Length") == str(len(raw))  # it varies with times
                found.append((method, where, response.status, without_times(raw), said))
    return found


def without_times(raw):
    if b"prepared_at" not in raw:
        return raw
    return json.loads(raw, object_hook=lambda each: each | dict.fromkeys(each.keys() & {"prepared_at", "age_s"}))


async def status_of(url, said="", token=""):
    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession() as session, session.get(url, headers=headers) as response:
        assert said in await response.text()
        return response.status


SETTINGS = ServerSettings(caller_token=TOKEN, body_limit_bytes=2000)


@pytest.mark.parametrize("mounted", [fastapi, of_aiohttp])
async def test_workers_act_as_one_participant(mounted, tmp_path):
    """Whichever is asked, also when the one that has the manager has ended."""
    own = await start(NullManager(), settings=SETTINGS)
    expected = await answers(own.url)
    await own.stop()
    managers = []

    def make():
        managers.append(Noted())
        return managers[-1]

    socket = tmp_path / ("a long name " * 12) / "shop.sock"
    socket.parent.mkdir()
    first, *others = (MountedParticipant(make, settings=SETTINGS, socket=socket) for _ in range(3))
    async with contextlib.AsyncExitStack() as stack:
        async with mounted(first):
            urls = [f"{await stack.enter_async_context(mounted(other))}/outlast" for other in others]
            assert await answers(urls[0]) == expected
            assert [manager.life for manager in managers] == [["open"]]
        assert managers[0].life == ["open", "closed"]
        await eventually(lambda: len(managers) == 2, "another one takes over")
        for url in urls:
            await eventually(lambda url=url: answers_again(url))
    assert [manager.life for manager in managers] == [["open", "closed"], ["open", "closed"]] + [["open", "closed"]] * (
        len(managers) - 2
    )
    assert {path.name for path in socket.parent.iterdir()} == {f"{socket.name}.lock"}


async def answers_again(url):
    return await status_of(f"{url}/branches", token=TOKEN) == 200


async def test_a_participant_does_not_serve_another_one_that_has_the_same_socket(tmp_path, caplog):
    north, also_north, south = (
        MountedParticipant(NullManager, settings=ServerSettings(name=name), socket=tmp_path / "bank.sock")
        for name in ("north", "north", "south")
    )
    async with (
        north.lifespan(),
        of_aiohttp(also_north) as north_url,
        of_aiohttp(south) as south_url,
        aiohttp.ClientSession() as session,
    ):
        async with session.post(f"{south_url}/outlast/prepare", json=PREPARE) as response:
            assert response.status == 503
            assert "give each participant its own socket" in (await response.json())["detail"]
        async with session.post(f"{north_url}/outlast/prepare", json=PREPARE) as response:
            assert response.status == 200
    assert "give each participant its own socket" in caplog.text


@pytest.mark.slow
async def test_forwarding_recovers_each_time_the_socket_is_removed(tmp_path, caplog):
    socket = tmp_path / "shop.sock"
    owner, other = (MountedParticipant(NullManager, settings=SETTINGS, socket=socket) for _ in range(2))
    async with owner.lifespan():
        for _ in range(2):
            socket.unlink()
            async with of_aiohttp(other) as url:
                await eventually(lambda: answers_again(f"{url}/outlast"))
            assert socket.stat().st_mode & 0o777 == 0o600
    assert caplog.text.count(f"{socket} was deleted") == 2
    assert not socket.exists()


@pytest.mark.slow
async def test_a_socket_that_cannot_be_created_again_is_logged(tmp_path, caplog):
    socket = tmp_path / "run" / "shop.sock"
    socket.parent.mkdir()
    async with MountedParticipant(NullManager, socket=socket).lifespan():
        shutil.rmtree(socket.parent)
        await eventually(lambda: f"{socket} was deleted and cannot be created again" in caplog.text)


async def test_a_worker_stops_cleanly_when_its_socket_was_removed(tmp_path):
    manager = Noted()
    async with MountedParticipant(lambda: manager, socket=tmp_path / "shop.sock").lifespan():
        (tmp_path / "shop.sock").unlink()
    assert manager.life == ["open", "closed"]
    assert [path.name for path in tmp_path.iterdir()] == ["shop.sock.lock"]


@pytest.mark.parametrize("mounted", [fastapi, django, around_starlette, of_aiohttp])
async def test_a_mounted_participant_answers_like_a_standalone_server(mounted):
    own = await start(NullManager(), settings=SETTINGS)
    expected = await answers(own.url)
    await own.stop()
    assert {status for _, _, status, _, _ in expected} >= {200, 400, 401, 404, 405, 413, 415}
    manager = Noted()
    async with mounted(MountedParticipant(manager, settings=SETTINGS)) as url:
        for there, here in zip(await answers(f"{url}/outlast"), expected, strict=True):
            assert there == here
        assert manager.life == ["open"]
    assert manager.life == ["open", "closed"]


@pytest.mark.parametrize("mounted", [fastapi, django])
async def test_the_other_routes_of_the_application_are_unchanged(mounted):
    async with mounted(MountedParticipant(NullManager())) as url, aiohttp.ClientSession() as session:
        async with session.get(f"{url}/hello") as response:
            assert "hello" in await response.json()
        async with session.get(f"{url}/outlasting") as response:
            assert response.status == 404
            assert "problem" not in response.content_type


@pytest.mark.parametrize("mounted", [fastapi, of_aiohttp])
async def test_without_a_token_only_direct_local_callers_are_accepted(mounted):
    async with mounted(MountedParticipant(NullManager())) as url, aiohttp.ClientSession() as session:
        for headers, status in (
            ({}, 200),
            ({"Host": "localhost:8000"}, 200),
            ({"X-Forwarded-For": "192.0.2.1"}, 403),
            ({"via": "1.1 proxy"}, 403),
            ({"Host": "shop.example.com"}, 403),  # a proxy that says nothing else, or a site whose name leads here
        ):
            async with session.get(f"{url}/outlast/branches", headers=headers) as response:
                assert response.status == status


async def test_a_client_certificate_for_the_application_does_not_replace_the_token(tmp_path):
    """An application's server may ask for certificates, of its customers for example."""
    pki = Pki(tmp_path / "pki")
    context = acceptor(pki.participant("shop"))
    context.load_verify_locations(pki.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    participant = MountedParticipant(NullManager(), settings=SETTINGS)
    app = web.Application()
    app.add_routes(participant.routes("/outlast"))
    app.cleanup_ctx.append(participant.lifespan)
    visitor = aiohttp.TCPConnector(ssl=pki.dialer(pki.client("ann")))
    async with on_aiohttp(app, context) as url, aiohttp.ClientSession(connector=visitor) as session:
        for headers, status in (({}, 401), ({"Authorization": f"Bearer {TOKEN}"}, 200)):
            async with session.get(f"{url}/outlast/branches", headers=headers) as response:
                assert response.status == status


@pytest.mark.filterwarnings("ignore:The `root_path` parameter is deprecated")
@pytest.mark.parametrize("prefix", ["", "/api"])
async def test_a_participant_is_found_with_or_without_the_root_path_of_fastapi(prefix):
    participant = MountedParticipant(NullManager())
    app = FastAPI(lifespan=participant.lifespan, root_path="/api")
    app.mount("/outlast", participant.asgi())
    async with on_uvicorn(app) as url:
        assert await status_of(f"{url}{prefix}/outlast/branches") == 200


async def test_a_participant_can_be_mounted_in_an_aiohttp_subapplication():
    participant = MountedParticipant(NullManager())
    part, whole = web.Application(), web.Application()
    part.add_routes(participant.routes("/outlast"))
    part.cleanup_ctx.append(participant.lifespan)
    whole.add_subapp("/shop", part)
    async with on_aiohttp(whole) as url:
        assert await status_of(f"{url}/shop/outlast/branches") == 200
        assert await status_of(f"{url}/shop/outlast/nowhere", "there is no route /nowhere") == 404
        assert await status_of(f"{url}/shop/outlast/v1/cluster", "this server is a participant") == 404


@pytest.mark.parametrize("mounted", [fastapi, of_aiohttp])
async def test_an_application_may_start_more_than_once(mounted):
    participant = MountedParticipant(NullManager)
    for _ in range(2):
        async with mounted(participant) as url:
            assert await status_of(f"{url}/outlast/healthz") == 200
    once = MountedParticipant(NullManager())
    async with once.lifespan():
        with pytest.raises(RuntimeError, match="already been started"):
            await once.lifespan().__aenter__()
    with pytest.raises(RuntimeError, match="a function that creates one"):
        await once.lifespan().__aenter__()


SERVER = """
import asyncio, sys
from outlast import MountedParticipant
from outlast.participants.sqlite import SqliteManager
from outlast.participants.operations import Operations

class Manager(SqliteManager):
    async def open(self):
        print("open")
        if sys.argv[2] == "broken":
            raise OSError("no such disk")
        return await super().open()

    async def close(self):
        await super().close()
        print("closed")

application = MountedParticipant(lambda: Manager(sys.argv[1], Operations())).asgi()

async def asked():
    said = []
    async def hear(message):
        said.append(message)
    scope = {"type": "http", "path": "/healthz", "method": "GET", "headers": [], "client": ("127.0.0.1", 1)}
    await application(scope, None, hear)
    return said[0]["status"]

async def main():
    print(await asyncio.gather(asked(), asked()), await asked())

# As Daphne, which leaves its event loop behind.
loop = asyncio.new_event_loop()
loop.run_until_complete(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("disk", "said"),
    [("well", "open\n[200, 200] 200\nclosed\n"), ("broken", "open\nclosed\n[503, 503] 503\n")],
)
async def test_without_a_lifespan_the_participant_runs_from_the_first_request_until_exit(tmp_path, disk, said):
    done = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", SERVER, tmp_path / "shop.db", disk),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, log = await done.communicate()
    assert (out.decode(), done.returncode) == (said, 0)
    assert (b"no such disk" in log) == (disk == "broken")


async def test_a_stopped_participant_reports_that_it_is_not_running():
    participant = MountedParticipant(NullManager())
    async with on_uvicorn(participant.asgi(), lifespan="off") as url:
        async with participant.lifespan():
            assert await status_of(f"{url}/healthz") == 200
        assert await status_of(f"{url}/healthz", "uses its lifespan") == 503


class Broken(Noted):
    async def open(self):
        raise OSError("no such disk")


@pytest.mark.parametrize("around", [None, Starlette()])
async def test_an_application_does_not_start_if_its_participant_fails_to_start(around):
    manager, said = Broken(), []

    async def starting():
        return {"type": "lifespan.startup"}

    async def hear(message):
        said.append(message)

    where = {} if around is None else {"at": "/outlast"}
    await MountedParticipant(manager).asgi(around, **where)({"type": "lifespan"}, starting, hear)
    assert said == [{"type": "lifespan.startup.failed", "message": "OSError: no such disk"}]
    assert manager.life == ["closed"]


operations = Operations()


@operations.operation("place")
def place(branch, order: str):
    branch.publish("placed", order, {"order": order})


@operations.on("placed")
def note(branch, order: str):
    branch.execute("INSERT INTO noted VALUES (?)", (order,))


@pytest.mark.parametrize("mounted", [fastapi, of_aiohttp])
async def test_a_mounted_participant_publishes_and_handles_events(mounted, node, tmp_path):
    file, schema = tmp_path / "shop.db", "CREATE TABLE noted(number TEXT PRIMARY KEY NOT NULL)"
    settings = ServerSettings(name="shop", coordinators=(node.url,))
    participant = MountedParticipant(SqliteManager(file, operations, first_schema=schema), settings=settings)
    async with mounted(participant) as url, Client([node.url]) as client:
        await client.register("shop", f"{url}/outlast", batch=True, topics=operations.topics)
        assert (await client.submit([Branch("shop", {"op": "place", "order": "1700"})])).committed
        with contextlib.closing(apsw.Connection(str(file))) as application:
            await eventually(lambda: application.execute("SELECT number FROM noted").fetchall() == [("1700",)])


TLS = ServerSettings(certificate="a", key="b", caller_token=TOKEN)


@pytest.mark.parametrize(
    ("call", "error", "why"),
    [
        (lambda it: it.routes("outlast"), ValueError, "must begin with a slash"),
        (lambda it: it.asgi(Starlette(), at="/outlast/"), ValueError, "must not end with one"),
        (lambda it: it.asgi(Starlette()), ValueError, 'at="/outlast"'),
        (lambda it: type(it)(NullManager(), settings=TLS), SettingsError, "server handles TLS"),
        (lambda it: type(it)(NullManager(), socket="a"), SettingsError, "a function that creates the manager"),
    ],
)
def test_invalid_arguments_are_rejected(call, error, why):
    with pytest.raises(error, match=why):
        call(MountedParticipant(NullManager()))
