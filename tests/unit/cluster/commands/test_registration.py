"""`outlast participant --register` explains why it cannot register with a given node."""

import asyncio
from argparse import Namespace

import pytest

from outlast.cluster.commands import serve
from tests.support.scripted_nodes import each, problem, scripted_nodes


@pytest.mark.parametrize(
    ("status", "trouble"),
    [(401, "rejects this participant"), (403, "rejects this participant"), (503, "is not responding")],
)
async def test_a_rejected_token_is_told_apart_from_an_outage(node, capsys, status, trouble):
    async with scripted_nodes(each(problem(status, "some_code"))) as others:
        other = others.servers[0].url
        arguments = Namespace(name="stock", register=[node.url, other], ca=None)
        await serve._register(arguments, other, (), (), None, asyncio.Event())
    out, err = capsys.readouterr()
    assert out == "registered as stock\n"
    assert f"{other} {trouble}" in err


@pytest.mark.parametrize(
    ("status", "trouble"), [(401, "check --token-file"), (403, "check --token-file"), (404, "not respond like a node")]
)
async def test_a_rejected_token_is_told_apart_from_a_wrong_url(status, trouble):
    async with scripted_nodes(each(problem(status, "some_code"))) as nodes:
        url = nodes.servers[0].url
        with pytest.raises(serve.ProcessTrouble, match=trouble):
            await serve._register(Namespace(name="stock", register=[url], ca=None), url, (), (), None, asyncio.Event())
