"""`outlast status` with the URLs of several nodes."""

import asyncio
import sys
from subprocess import PIPE

from tests.support.nodes import configs, running
from tests.support.participants import ScriptedParticipant, http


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
