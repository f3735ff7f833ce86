"""Commands select exactly the transactions and events that the user means, or say that they found none."""

import json
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace

import pytest

from outlast import Branch, EventKey, Operations, Refuse, Saga, Started, SyncClient, TransactionAborted, testing
from outlast.cluster.cli import main
from outlast.cluster.commands.tx import abort
from outlast.cluster.commands.tx.output import event_keys_of
from outlast.cluster.local import in_process
from outlast.cluster.local.ports import HOST, free_ports
from outlast.coordinator.protocol.causes import Cause
from outlast.participants.manager import Unavailable
from outlast.participants.server import start as start_server
from outlast.participants.sqlite import SqliteManager
from tests.support.waiting import wait_until

pytestmark = pytest.mark.tools

operations = Operations()
handled = []


@operations.operation("send")
def send(branch, topic: str, key: str, fails: bool) -> None:
    branch.publish(topic, key, {"fails": fails})


@operations.operation("start")
def start(branch) -> Started:
    return Started()


@operations.undo("start")
def stop(branch, done: None) -> None: ...


@operations.operation("nothing")
def nothing(branch) -> None: ...


@operations.operation("conflict")
def conflict(branch) -> None:
    raise Refuse("locked", retryable=True)


@operations.on("placed")
@operations.on("paid")
def handle(branch, key: EventKey, fails: bool) -> None:
    if fails:
        raise Refuse("closed")
    handled.append(key)


@pytest.fixture
def stuck_after_s():
    """By default, a failing step is stuck almost immediately."""
    return 0.01


@pytest.fixture
def client(tmp_path, monkeypatch, stuck_after_s):
    monkeypatch.setattr(in_process, "_QUICK", replace(in_process._QUICK, stuck_after_s=stuck_after_s))
    with testing.local_cluster(desk=SqliteManager(tmp_path / "desk.db", operations)) as url, SyncClient([url]) as made:
        monkeypatch.setenv("OUTLAST_URL", f'"{url}"\r')
        yield made


@pytest.fixture
def tx(client, capsys):
    def run(*words, status=0):
        found = main(["tx", *words])
        said = capsys.readouterr()
        assert found == status, said
        return said.out if status == 0 else said.err

    return run


def begin(client, key):
    """Starts a saga that stays undecided, and returns its gid."""
    plan = Saga()
    plan.step("desk", {"op": "start"})
    return client.submit(plan, key=key, timeout_s=600, wait="none").gid


def test_a_key_from_a_file_names_one_transaction_whatever_surrounds_it(tx, capsys):
    submit = ("submit", "--branch", 'desk={"op": "nothing"}', "--key")
    gid = tx(*submit, "pay-1").split()[0]
    for key in ("pay-1\r", "\ufeffpay-1", "pay-1 "):
        assert tx(*submit, key).split()[0] == tx("show", key).split()[0] == gid
    with pytest.raises(SystemExit):
        tx(*submit, "pay-1\rpay-2")
    assert r"an idempotency key cannot contain '\r'" in capsys.readouterr().err


def test_a_key_selects_only_its_own_transaction(client, tx):
    gids = {key: begin(client, key) for key in ("order-17", "order-1700", "order-17-2", "a/b c?")}
    for key, gid in gids.items():
        assert tx("show", key).startswith(f"{gid} ")
    assert "No transaction has this idempotency key" in tx("show", "order-1", status=1)
    assert "no transaction has the key 'order'" in tx("abort", "--key", "order-1700", "--key", "order", status=1)
    tx("cancel", "--key", "order-17")
    assert [key for key, gid in gids.items() if client.get(gid).decision] == ["order-17"]


def test_a_step_is_answered_by_the_key_of_its_saga(client, tx):
    gids = {key: begin(client, key) for key in ("order-17", "order-1700")}
    step = client.get(gids["order-17"]).branches[0].name
    wait_until(lambda: client.get(gids["order-17"]).branches[0].state == "started", "the step is waiting")
    assert f"/{gids['order-17']}/" in tx("address", "order-17", step)
    assert "has no step 'other'" in tx("address", gids["order-17"], "other", status=1)
    assert "order-1" in tx("complete", "order-1", step, status=1)
    assert tx("complete", "order-17", step).startswith(f"{gids['order-17']} ")
    assert client.get(gids["order-17"], wait="decided").committed
    assert client.get(gids["order-1700"]).decision is None


def test_a_gid_never_selects_the_saga_that_has_it_as_its_key(client, tx):
    plan = Saga()
    plan.step("desk", {"op": "start"}, name="approval")
    parent = begin(client, "order-17")
    child = client.submit(plan, key=parent, timeout_s=600, wait="none").gid
    for action in ("complete", "address"):
        assert parent in tx(action, parent, "approval", status=1)
    assert client.get(child).decision is None


def test_a_key_leads_to_the_latest_attempt_of_its_submission(client, tx, capsys):
    conflicts = [Branch("desk", {"op": "conflict"})]
    first = client.submit(conflicts, key="order-17", tries=1).gid
    assert "retryable: the client may try again" in tx("show", "order-17")
    assert "'order-17' may still commit" in tx("abort", "--key", "order-17", status=3)
    assert main(["tx", "abort", first]) == 0
    assert "its client may try again" in capsys.readouterr().err

    assert client.submit(conflicts, key="order-17", tries=2).key == "order-17/try-2"
    latest = begin(client, "order-17/try-3")
    assert main(["tx", "show", "order-17"]) == 0
    said = capsys.readouterr()
    assert said.out.startswith(f"{latest} ")
    assert f"with the key order-17. The latest attempt is {latest}\n" in said.err
    assert tx("show", "order-17/try-2").startswith(f"{latest} ")
    assert tx("abort", "--key", "order-17").startswith(f"{latest} ")
    assert (client.get(latest).decision, client.get(latest).retryable) == ("abort", False)


def test_aborting_a_running_block_warns_of_a_retry_without_blaming_a_failure(client, tx):
    with pytest.raises(TransactionAborted) as caught, client.transaction(key="order-17") as block:
        warning = tx("abort", "--key", "order-17", status=3)
    assert caught.value.retryable
    assert f"may still commit: {block.gid} is aborted, but it is marked retryable" in warning
    assert "fail" not in warning


def test_aborting_several_keys_names_those_that_a_client_may_retry(client, capsys):
    gids = {
        "retryable": client.submit([Branch("desk", {"op": "conflict"})], key="order-17", tries=1).gid,
        "cancelled": begin(client, "order-18"),
        "committed": client.submit([Branch("desk", {"op": "nothing"})], key="order-19").gid,
    }
    assert main(["tx", "abort", "--json", "--key", "order-17", "--key", "order-18", "--key", "order-19"]) == 3
    printed = capsys.readouterr()
    assert {group: found[0] for group, found in json.loads(printed.out).items() if found} == gids
    (warning,) = printed.err.splitlines()
    assert "'order-17' may still commit" in warning


def test_abort_suggests_the_key_option_for_an_unknown_gid(client, tx):
    begin(client, "order 17")
    assert "outlast tx abort --key 'order 17'" in tx("abort", "order 17", status=1)


def test_a_key_whose_later_attempt_has_committed_cannot_be_aborted(client, tx):
    client.submit([Branch("desk", {"op": "conflict"})], key="order-17")
    assert client.submit([Branch("desk", {"op": "nothing"})], key="order-17/try-2").committed
    assert "its commit was decided already" in tx("abort", "--key", "order-17", status=1)


@pytest.mark.parametrize(
    ("operation", "status", "message"),
    [("nothing", 1, "'order-17' has committed: its client tried again"), ("start", 3, "'order-17' may still commit")],
)
def test_an_attempt_that_overtakes_an_abort_is_reported(client, tx, monkeypatch, operation, status, message):
    client.submit([Branch("desk", {"op": "conflict"})], key="order-17", tries=1)
    abort_selected = abort._abort_selected

    def retry_and_abort(*arguments):
        if operation == "start":
            begin(client, "order-17/try-2")
        else:
            assert client.submit([Branch("desk", {"op": operation})], key="order-17/try-2").committed
        return abort_selected(*arguments)

    monkeypatch.setattr(abort, "_abort_selected", retry_and_abort)
    assert message in tx("abort", "--key", "order-17", status=status)


def test_a_wrong_type_of_key_or_branches_is_named(client):
    branch = Branch("desk", {"op": "start"})
    with pytest.raises(TypeError, match="must be a string, not int"):
        client.submit([branch], key=17)
    with pytest.raises(TypeError, match="takes a list of branches"):
        client.submit(branch)


def test_gids_are_read_from_files_and_the_clipboard(client, tx):
    first, second, third = (begin(client, key) for key in "abc")
    assert tx("abort", f"\ufeff{first}\r", f'"{second}",', f"[{third}]") == "3 cancelled\n"


@pytest.mark.parametrize("action", [["abort", "--all", "--yes"], ["list"], ["give-up", "--yes"]])
def test_a_misspelt_participant_is_an_error(tx, action):
    for name in ("dsek", "DESK"):
        assert "did you mean desk?" in tx(*action, "--participant", name, status=2)
    tx(*action, "--participant", "desk")


def test_a_misspelt_topic_is_an_error(tx):
    assert "did you mean placed?" in tx("give-up", "--topic", "plcaed", "--yes", status=2)
    assert tx("give-up", "--topic", "placed", "--yes") == "no stuck event matches the filters\n"


def test_giving_up_an_unknown_key_is_an_error(tx):
    assert "matches the key '7'" in tx("give-up", "--key", "7", "--yes", status=1)


def test_a_failing_handler_shows_in_the_participant_list_until_its_event_is_given_up(client, tx, capsys):
    def listed():
        assert main(["participants", "list"]) == 0
        return capsys.readouterr().out

    assert client.submit([Branch("desk", {"op": "send", "topic": "placed", "key": "7", "fails": True})]).committed
    wait_until(lambda: tx("list", "--state", "stuck"), "the event is stuck")
    assert "1 message is failing (see outlast tx list --participant desk)" in listed()

    main(["doctor"])
    assert "outlast tx give-up --participant desk --topic placed;" in " ".join(capsys.readouterr().out.split())
    assert main(["tx", "give-up", "--participant", "desk", "--topic", "placed", "--yes"]) == 0
    warnings = capsys.readouterr().err
    assert "given up: placed 7 for desk" in warnings
    assert "more matching events may be queued behind these" in warnings
    assert "take a new backup" in warnings
    wait_until(lambda: "no known problems" in listed(), "nothing is failing")


@pytest.mark.parametrize("stuck_after_s", [3600])
def test_giving_up_fails_if_the_events_are_not_stuck_yet(client, tx):
    assert client.submit([Branch("desk", {"op": "send", "topic": "placed", "key": "7", "fails": True})]).committed
    wait_until(lambda: "closed" in tx("list"), "the event has failed")
    said = tx("give-up", "--topic", "placed", "--yes", status=1)
    assert "not stuck yet" in said
    assert "placed 7 for desk" in said
    tx("give-up", "--topic", "paid", "--yes")


def test_stuck_events_are_given_up_after_confirmation(client, tx):
    def stuck():
        return json.loads(tx("list", "--state", "stuck", "--json"))["transactions"]

    events = [("placed", "7", True), ("placed", "7", False), ("placed", "7/0", True), ("paid", "8", True)]
    for topic, key, fails in events:
        assert client.submit([Branch("desk", {"op": "send", "topic": topic, "key": key, "fails": fails})]).committed
    wait_until(lambda: len(stuck()) == 3, "three events are stuck")

    assert "outlast tx give-up --participant=desk --topic=" in tx("abort", stuck()[0]["gid"], status=1)
    assert "select events with a filter" in tx("give-up", "--yes", status=2)
    assert "pass --yes. 1 event is stuck: placed 7 for desk" in tx("give-up", "--key", "7", status=1)
    assert "Last errors: closed for 2 events" in tx("give-up", "--topic", "placed", status=1)
    assert len(stuck()) == 3
    assert tx("give-up", "--topic", "placed", "--yes", "--note", "sent by hand") == "2 given up\n"
    wait_until(lambda: handled == ["7"], "the event behind a stuck one is delivered")
    assert [each["branches"][0]["branch"] for each in stuck()] == ["paid"]
    assert tx("list", "--heuristic") == ""
    assert len(tx("list", "--text", "sent by hand").splitlines()) == 2


@pytest.fixture(params=["subscriber", "database"])
def mail_in_an_outage(request, client, tmp_path, monkeypatch):
    """Registers the subscriber `mail`. Either nothing listens at its URL, or it cannot reach its database."""

    async def fail(batch):
        raise Unavailable("the connection was lost", cause=Cause.DATABASE_UNREACHABLE)

    @asynccontextmanager
    async def serving():
        manager = SqliteManager(tmp_path / "mail.db", operations)
        monkeypatch.setattr(manager, "handle", fail)
        server = await start_server(manager, port=port)
        try:
            yield
        finally:
            await server.stop()

    (port,) = free_ports(1)
    with in_process.entered(serving()) if request.param == "database" else nullcontext():
        client.register("mail", f"http://{HOST}:{port}", topics=["placed", "shipped"])
        yield


@pytest.mark.usefixtures("mail_in_an_outage")
def test_events_that_only_an_outage_delays_are_not_given_up_by_accident(client, tx, capsys):
    def stuck():
        sagas = json.loads(tx("list", "--state", "stuck", "--json"))["transactions"]
        return sorted((event_keys_of(saga)[0], saga["branches"][0]["participant"]) for saga in sagas)

    for topic, key, fails in (("placed", "7", True), ("shipped", "8", False), ("shipped", "9", False)):
        assert client.submit([Branch("desk", {"op": "send", "topic": topic, "key": key, "fails": fails})]).committed
    waiting_for_mail = [("7", "mail"), ("8", "mail"), ("9", "mail")]
    wait_until(lambda: stuck() == [("7", "desk"), *waiting_for_mail], "the events are stuck")

    main(["doctor"])
    advice = " ".join(capsys.readouterr().out.split())
    assert "give-up --participant desk" in advice
    assert "give-up --participant mail" not in advice
    main(["doctor", "--json"])
    critical = [each for each in json.loads(capsys.readouterr().out)["findings"] if each["severity"] == "critical"]
    codes = [each["code"] for each in critical]
    assert codes[-4:] == ["step_stuck"] * 4, "their causes come first"

    assert "keeping 3 events" in tx("give-up", "--participant", "mail", "--yes", status=1)
    assert main(["tx", "give-up", "--participant", "mail", "--yes", "--json"]) == 1
    results = json.loads(capsys.readouterr().out)
    assert (len(results["kept"]), results["given_up"]) == (3, [])
    assert main(["tx", "give-up", "--topic", "placed", "--yes"]) == 0
    printed = capsys.readouterr()
    assert printed.out == "1 given up; 1 kept\n"
    assert "keeping 1 event that the handler may be able to process (placed 7 for mail)" in printed.err
    wait_until(lambda: stuck() == waiting_for_mail, "only the failing event is gone")

    assert tx("give-up", "--key", "8", "--yes") == "1 given up\n"
    gid = next(gid for gid in results["kept"] if event_keys_of(json.loads(tx("show", gid, "--json"))) == ["9"])
    assert "no-such-1-1 does not deliver" in tx("give-up", gid, "no-such-1-1", "--yes", status=1)
    assert tx("give-up", gid, "--yes") == "1 given up\n"
    assert tx("give-up", "--participant", "mail", "--force", "--yes") == "1 given up\n"
    wait_until(lambda: not stuck(), "no event is stuck")
