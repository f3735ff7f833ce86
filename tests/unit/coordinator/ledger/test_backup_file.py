"""Backup files: a damaged file is always rejected, and a node streams a complete one."""

import asyncio
import json
import random
from dataclasses import replace

import msgpack
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec import structs

from outlast.cluster.cli import main
from outlast.cluster.commands.backup import upload_backup
from outlast.cluster.http_client import Caller
from outlast.coordinator.config import Limits
from outlast.coordinator.http.rendering import date
from outlast.coordinator.ledger.backup_file import CopyBroken, CopyHeader, CopyReader, cut, written
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.protocol.transaction import LAST_MS
from outlast.participants.null import NullManager
from outlast.participants.server import start
from tests.support.nodes import configs, running
from tests.support.waiting import turns

HEADER = CopyHeader(
    cluster="m",
    level=1,
    epoch=3,
    generation=1,
    made_at=1_700_000_000_000,
    transactions=2,
    undecided=1,
    newest="m-3-1",
)
PIECES = [b"first", b"second" * 50, b"3"]


def read(data: bytes, step: int = 7) -> tuple[CopyHeader, list[bytes]]:
    reader = CopyReader()
    found = []
    for at in range(0, len(data), step):
        found += reader.feed(data[at : at + step])
    header, trailer = reader.end()
    assert trailer.pieces == len(found)
    return header, found


@pytest.mark.parametrize("step", [1, 7, 10_000])
def test_a_backup_round_trips(step):
    assert read(b"".join(written(HEADER, PIECES)), step) == (HEADER, PIECES)


def test_a_backup_truncated_anywhere_is_refused():
    data = b"".join(written(HEADER, PIECES))
    for length in range(len(data)):
        with pytest.raises(CopyBroken, match=r"truncated after \d+ bytes"):
            read(data[:length], 50)


def test_a_flipped_bit_anywhere_is_refused():
    data = b"".join(written(HEADER, PIECES))
    for at in range(len(data)):
        bad = bytearray(data)
        bad[at] ^= 1 << random.Random(at).randrange(8)
        with pytest.raises(CopyBroken):
            read(bytes(bad), 50)


def test_extra_missing_or_altered_pieces_are_refused():
    whole = list(written(HEADER, PIECES))
    for wrong in (
        [*whole, b"x"],
        [*whole, whole[1]],
        whole[:1] + whole[2:],
        [whole[0], whole[2], whole[1], *whole[3:]],
        [whole[0], whole[1], *whole[1:]],
    ):
        with pytest.raises(CopyBroken):
            read(b"".join(wrong), 50)
    with pytest.raises(CopyBroken, match="not an Outlast backup"):
        read(b"PK\3\4 something else entirely")


def test_a_header_with_a_timestamp_out_of_range_is_refused():
    with pytest.raises(CopyBroken, match="made_at"):
        CopyHeader.of({**HEADER.to_plain(), "made_at": LAST_MS + 1})
    assert CopyHeader.of({**HEADER.to_plain(), "made_at": LAST_MS}).made_at == LAST_MS
    assert date(LAST_MS) == date(LAST_MS + 1) == "9999-12-31T23:59:59.999Z"


def test_lists_of_rows_are_split_without_losing_any():
    rows = [[number, random.Random(number).randbytes(number % 700)] for number in range(1000)]
    pieces = [b"x" * 5000, msgpack.packb(rows[:400]), msgpack.packb({"m": b"y" * 5000}), msgpack.packb(rows[400:])]
    found = list(cut(pieces, 2000))
    assert found[0] == pieces[0], "the first piece is no list of rows"
    assert pieces[2] in found
    assert all(len(piece) <= 2010 for piece in found[1:] if piece != pieces[2])
    lists = [msgpack.unpackb(piece) for piece in found[1:] if piece != pieces[2]]
    assert [row for piece in lists for row in piece] == rows


# ------------------------------------------------------------------------------------------------ a node's


async def test_a_backup_contains_every_outcome_that_the_node_has_reported(node, null):
    await node.register("p", null.url, batch=True)
    told = [(await node.submit("p", key=f"k{i}")).json["gid"] for i in range(20)]
    reply = await node.call("GET", "/v1/backup")
    assert reply.status == 200
    header, pieces = read(reply.raw, 1000)
    assert (header.cluster, header.transactions, header.newest) == ("test", 20, told[-1])
    copy = Ledger("test")
    copy.restore(pieces)()
    for i, gid in enumerate(told):
        holder = copy.holder(f"k{i}")
        assert holder is not None
        assert holder.gid == gid
    assert set(copy.participants) == {"p"}


@pytest.mark.slow
async def test_concurrent_backups_are_limited():
    (config,) = configs()
    async with running(replace(config, limits=Limits(max_backups=1))) as node:
        participant = await start(NullManager())
        await node.register("p", participant.url)
        # As large as sockets do not swallow: whoever does not read keeps the stream under way.
        node.node.ledger.participants.update(
            {
                f"p{i}": structs.replace(node.node.ledger.participants["p"], name=f"p{i}" + "x" * 10_000)
                for i in range(2000)
            }
        )
        async with node.session.get(f"{node.url}/v1/backup") as slow:
            assert slow.status == 200
            refused = await node.call("GET", "/v1/backup")
            assert (refused.status, refused.code) == (429, "too_many_backups")
            assert (await node.call("GET", "/healthz")).status == 200
            read(await slow.read(), 1 << 20)
        await turns(50)  # its end was read here before its handler has ended
        assert (await node.call("GET", "/v1/backup")).status == 200
        await participant.stop()


async def test_a_node_that_is_down_does_not_hide_the_explanation_of_another(tmp_path, capsys):
    async def not_ready(request):
        await request.read()
        return web.json_response({"code": "no_leader", "detail": "start all nodes"}, status=503)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", not_ready)
    (tmp_path / "empty").touch()
    async with TestServer(app) as server:
        urls = [str(server.make_url("")), "http://127.0.0.1:9"]
        words = ["backup", str(tmp_path / "x"), "--url", urls[0], "--url", urls[1]]
        assert await asyncio.to_thread(main, words) == 1
        assert "start all nodes" in capsys.readouterr().err
        async with Caller(urls) as caller:
            assert (await upload_backup(caller, tmp_path / "empty", 0, within_s=0)).trouble == "start all nodes"


async def test_the_backup_command_keeps_only_complete_files(node, null, tmp_path, capsys):
    await node.register("p", null.url)
    assert (await node.submit("p")).status == 200
    file = tmp_path / "copy.outlast"
    assert await asyncio.to_thread(main, ["backup", str(file), "--url", node.url, "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["transactions"], shown["undecided"], shown["bytes"]) == (1, 0, file.stat().st_size)
    assert file.stat().st_mode & 0o077 == 0
    assert await asyncio.to_thread(main, ["backup", str(file), "--url", node.url]) == 1
    assert "there already" in capsys.readouterr().err
    assert main(["backup", "-", "--url", node.url]) == 2
    assert "standard output" in capsys.readouterr().err
    assert main(["backup", "--verify", str(file)]) == 0
    said = capsys.readouterr().out
    assert "a whole copy of the cluster test" in said
    assert "generation 1" in said
    broken = tmp_path / "broken"
    broken.write_bytes(file.read_bytes()[:-3])
    assert main(["backup", "--verify", str(broken)]) == 1
    assert "not a valid backup: the backup is truncated" in capsys.readouterr().err
    nowhere = ["backup", str(tmp_path / "x"), "--url", "http://127.0.0.1:9"]
    assert await asyncio.to_thread(main, nowhere) == 1
    assert {each.name for each in tmp_path.iterdir()} == {"copy.outlast", "broken"}


@pytest.mark.parametrize(
    ("damage", "status", "message"),
    [
        (lambda pieces: [pieces[0].replace(b"http:", b"nope:"), *pieces[1:]], 1, "p has the invalid URL"),
        (lambda pieces: pieces[:1], 1, "transactions are missing"),
        (lambda pieces: [*pieces, msgpack.packb({"future": 1})], 0, "only its checksums were verified"),
    ],
    ids=["invalid", "incomplete", "newer"],
)
async def test_verify_checks_the_contents_as_a_restore_does(node, null, tmp_path, capsys, damage, status, message):
    await node.register("p", null.url)
    await node.submit("p")
    header, pieces = read((await node.call("GET", "/v1/backup")).raw)
    file = tmp_path / "copy.outlast"
    file.write_bytes(b"".join(written(header, damage(pieces))))
    assert main(["backup", "--verify", str(file)]) == status
    assert message in capsys.readouterr().err
