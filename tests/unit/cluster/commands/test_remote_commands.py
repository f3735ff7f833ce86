"""Tests commands that select nodes with `--url` or with environment variables."""

import json
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from outlast import SyncClient
from outlast.cluster.cli import main
from outlast.cluster.http_client import Caller, Unreachable
from outlast.testing import local_cluster


@pytest.fixture(scope="module")
def node():
    with local_cluster() as url:
        yield url


@pytest.fixture
def outlast(node, capsys, monkeypatch):
    """A command whose environment names the node."""
    monkeypatch.setenv("OUTLAST_URL", f"http://127.0.0.1:1, {node}")

    def run(*words, status=0):
        assert main(words) == status
        said = capsys.readouterr()
        return said.out if status == 0 else said.err

    return run


def test_status_shows_the_view_of_one_node(outlast, node):
    assert "n1 leads" in outlast("status")
    assert json.loads(outlast("status", "--json"))["leader"] == "n1"
    assert "n1 leads" in outlast("status", "--url", node)


def test_a_404_from_another_server_points_to_the_url(outlast, tmp_path):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            message = outlast("tx", "list", "--url", f"http://127.0.0.1:{server.server_port}", status=1)
        finally:
            server.shutdown()
    assert "did not come from Outlast's API. Check the URL" in message


def test_an_explicit_data_directory_overrides_the_environment(outlast, tmp_path):
    assert "there is no cluster in" in outlast("tx", "list", "--data", str(tmp_path), status=1)


def test_the_default_directory_overrides_the_environment_if_it_is_named(outlast, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "there is no cluster in .outlast" in outlast("tx", "list", "--data", ".outlast", status=1)


@pytest.mark.parametrize("command", ["tx abort", "status", "participant check"])
def test_an_unknown_option_shows_the_usage_of_its_command(command, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([*command.split(), "http://127.0.0.1:1", "--kye"])
    assert f"outlast {command}: error: unrecognized arguments: " in capsys.readouterr().err


def test_participants_are_registered_moved_and_removed(outlast):
    assert outlast("participants", "list") == ""
    said = outlast("participants", "register", "stock", "http://127.0.0.1:7201/", "--batch", "--topic", "order.placed")
    assert said == "stock is registered at http://127.0.0.1:7201\n"
    assert "stock" in outlast("participants", "move", "stock", "http://127.0.0.1:7202")
    (row,) = json.loads(outlast("participants", "list", "--json"))["participants"]
    assert (row["url"], row["batch"], row["topics"]) == ("http://127.0.0.1:7202", True, ["order.placed"])
    assert "no known problems" in outlast("participants", "list")
    assert "stock was removed" in outlast("participants", "remove", "stock")
    assert "stock" in outlast("participants", "remove", "stock", status=1)
    assert "stock" in outlast("participants", "move", "stock", "http://127.0.0.1:7202", status=1)
    assert "whitespace" in outlast("participants", "register", "stock", "http://127.0.0.1:72 01", status=1)


@pytest.mark.parametrize("command", ["list", "give-up"])
def test_a_reversed_time_range_is_rejected(outlast, command):
    assert "which is before --since" in outlast("tx", command, "--since", "1h", "--until", "2h", status=2)


def test_register_warns_when_it_removes_the_list_of_operations(node, capsys):
    def stderr_of(action):
        assert main(["participants", action, "mail", "http://127.0.0.1:7203", "--url", node]) == 0
        return capsys.readouterr().err

    with SyncClient([node]) as client:
        client.register("mail", "http://127.0.0.1:7203", operations=["send"])
        try:
            assert stderr_of("move") == ""
            assert "removed the list of operations that mail had registered" in stderr_of("register")
            assert stderr_of("register") == ""
        finally:
            client.unregister("mail")


def test_a_failed_lookup_for_the_warnings_does_not_prevent_the_change(outlast, monkeypatch):
    anywhere = Caller.anywhere

    async def without_reads(self, method, path, **options):
        if method == "GET":
            raise Unreachable("did not respond")
        return await anywhere(self, method, path, **options)

    monkeypatch.setattr(Caller, "anywhere", without_reads)
    assert "mail is registered" in outlast("participants", "register", "mail", "http://127.0.0.1:7203")
    assert "mail was removed" in outlast("participants", "remove", "mail")
