"""Fixtures for the tests of commands."""

import asyncio

import pytest

from outlast.cluster.cli import main


@pytest.fixture
def tx(node, capsys):
    """Runs `outlast tx`, and returns its exit status and all of its output."""

    async def run(*words, url=node.url):
        status = await asyncio.to_thread(main, ["tx", *words, "--url", url])
        return status, "".join(capsys.readouterr())

    return run
