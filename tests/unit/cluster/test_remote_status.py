"""`outlast status` with the URLs of several nodes."""

import asyncio
import sys
from subprocess import PIPE

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.nodes import configs, running
from tests.support.participants import ScriptedParticipant, http


@pytest.mark.slow
async def test_status_prefers_a_node_that_is_ready():
    async with running(configs()[0]) as node:
        view = (await node.call("GET", "/v1/cluster")).json
        waiting_view = view | {"leader": None, "ready": False, "role": "joining"}
        async with ScriptedParticipant(lambda _: http(200, waiting_view)) as waiting:
            arguments = ["status", "--url", waiting.url, "--url", node.url, "--wait", "20"]
            command = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "outlast.cluster.cli", *arguments, stdout=PIPE
            )
            output, _ = await command.communicate()
        assert waiting.heard
    assert (command.returncode, output.decode().splitlines()[0]) == (0, f"cluster test, {view['node']} leads")


@pytest.mark.parametrize("words", [["status"], ["tx", "list"], ["participants", "remove", "stock"]])
@pytest.mark.slow
async def test_a_redirect_is_an_error_that_names_its_target(words):
    async def redirect(request):
        return web.Response(status=301, headers={"Location": str(request.url.with_scheme("https"))})

    async with RawTestServer(redirect) as proxy:
        arguments = [*words, "--url", f"http://127.0.0.1:{proxy.port}"]
        command = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "outlast.cluster.cli", *arguments, stderr=PIPE
        )
        _, errors = await command.communicate()
        assert command.returncode != 0
        assert f"status 301: the server redirects to 'https://127.0.0.1:{proxy.port}/v1/" in errors.decode()
