"""`outlast node` and `outlast participant`: each runs one server process until SIGTERM."""

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.config import NodeConfig
from outlast.coordinator.reading.names import fault_of
from outlast.coordinator.serving.long_lived import freeze_imported_modules
from outlast.coordinator.telemetry.logs import set_up_log
from outlast.coordinator.telemetry.printing import say
from outlast.coordinator.telemetry.tracing import set_up_tracing
from outlast.participants.cli.argument_types import a_host, a_path, a_port, add_exception_messages

from ..http_client import ApiResponse, Caller, Unreachable, Unverified
from ..local.moved_participant import tell_of_move, tell_of_rename
from ..local.process import ProcessTrouble
from ..response_checks import NODE, PARTICIPANTS, fits, former_url
from .nodes import Usage, node_urls
from .options import add_rejoin, add_verb, keep_name, show_examples
from .terminal import FAILED, OK, USAGE, complain

_PATIENCE_S: Final = 10.0
_LOOK_S: Final = 2.0


class _Stopped(Exception):
    """The process received a termination signal while it was waiting."""


def node_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast node`."""
    command.set_defaults(run=node)
    show_examples(
        command, "outlast node --config n1.toml", "outlast node --config n1.toml --rejoin    after losing its disk"
    )
    command.add_argument("--config", type=a_path, required=True, metavar="FILE", help="the node's TOML file")
    add_rejoin(command)


def node(arguments: argparse.Namespace) -> int:
    """Run one node."""
    from outlast.coordinator.__main__ import run

    from ..local.kill_on_request import LocalTrial

    set_up_log({})  # for errors in the configuration
    config = NodeConfig.load_own(arguments.config)
    return run(config, rejoin=arguments.rejoin, trial=LocalTrial(config))


_SERVED: Final = ("postgres", "mariadb", "mysql")
_KINDS: Final = ("sqlite", *_SERVED, "null")
_ONLY: Final = {
    "--operations": ("sqlite", *_SERVED),
    "--database": ("sqlite",),
    "--init-sql": ("sqlite",),
    "--dsn-file": _SERVED,
    "--dsn": _SERVED,
    "--db-schema": ("postgres",),
    "--accept-unsafe": _SERVED,
    "--leave-alone": ("sqlite", "mariadb", "mysql"),
    "--rehearse": ("sqlite", *_SERVED),
    "--but-for": ("sqlite", *_SERVED),
    "--reload": ("sqlite", *_SERVED),
    "--only-events": ("null",),
}
"""The options that apply only to some kinds of participant."""


class _Kind(argparse.Action):
    """Stores the kind of participant, and hides the options of other kinds from the help."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,  # noqa: ARG002  # argparse's signature
    ) -> None:
        """Runs before `--help`, provided that the kind comes first on the command line."""
        namespace.kind = self.metavar = values
        _show_participants(parser, values)
        for option in parser._actions:  # noqa: SLF001  # argparse has no public API for this
            if values not in _ONLY.get(next(iter(option.option_strings), ""), _KINDS):
                option.help = argparse.SUPPRESS


def _show_participants(command: argparse.ArgumentParser, *kinds: str) -> None:
    operations = "--operations mypackage.stock:operations"
    data = {"null": "", "sqlite": f" {operations} --database stock.db"}
    lines = (f"outlast participant {kind}{data.get(kind, f' {operations} --dsn-file stock.dsn')}" for kind in kinds)
    more = " --port 7201 \\\n      --name stock --register http://127.0.0.1:7001"
    show_examples(command, *(line + more for line in lines))


def participant_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast participant`."""
    from .check import check_arguments  # a node does not load it

    command.set_defaults(run=participant)
    check_arguments(add_verb(command, "check", "test a participant in any language"))
    _show_participants(command, *_KINDS)
    command.add_argument("kind", choices=_KINDS, action=_Kind, help="the kind of database, or null for none")
    command.add_argument(
        "--operations",
        metavar="MODULE:NAME",
        help="the Operations object that payloads refer to, such as mypackage.stock:operations",
    )
    database = command.add_argument("--database", type=a_path, metavar="FILE", help="the SQLite database file")
    keep_name(command, "--file", database)
    script = command.add_argument(
        "--init-sql",
        type=a_path,
        metavar="FILE",
        help="SQL to run when the SQLite database is new; later starts create any missing tables",
    )
    keep_name(command, "--schema", script)
    command.add_argument(
        "--dsn-file",
        type=a_path,
        metavar="FILE",
        help="a file with the DSN: postgresql://user:password@host/database, mariadb://... or mysql://...",
    )
    command.add_argument("--dsn", help="the DSN itself (or set OUTLAST_DSN); no password, since all users could see it")
    command.add_argument("--db-schema", metavar="NAME", help="the PostgreSQL schema of Outlast's tables")
    command.add_argument(
        "--accept-unsafe",
        action="store_true",
        help="accept database settings such as fsync=off; only for tests, or if the storage is durable anyway",
    )
    command.add_argument(
        "--leave-alone",
        action="append",
        default=[],
        metavar="TABLE",
        help="a table that no operation changes, which is exempt from the schema checks; repeat for each table",
    )
    command.add_argument(
        "--rehearse",
        type=a_path,
        metavar="FILE",
        help="instead of serving, run and compensate each payload in FILE (one per line), and show any leftover "
        "changes. Use a copy of the data, never production: this locks the tables",
    )
    command.add_argument(
        "--but-for",
        action="append",
        default=[],
        metavar="NAME",
        help="a column or table in which --rehearse accepts leftover changes; can be repeated",
    )
    command.add_argument(
        "--reload", action="store_true", help="for development: restart whenever a Python file of your project changes"
    )
    command.add_argument(
        "--only-events",
        action="store_true",
        help="accept only events, and discard them, to empty the queue of a removed subscriber; other work waits",
    )
    command.add_argument("--reloaded", dest="reload", action="store_false", help=argparse.SUPPRESS)
    command.add_argument(
        "--host",
        type=a_host,
        default="127.0.0.1",
        help="the address to listen on (default: %(default)s); non-loopback addresses require TLS and a token",
    )
    command.add_argument("--port", type=a_port, default=0, help="the port to listen on; 0 picks a free one")
    command.add_argument(
        "--coordinator",
        action="append",
        default=[],
        metavar="URL",
        help="the URL of a node to ask about in-doubt branches; repeat for each node. Their peers are discovered",
    )
    command.add_argument(
        "--register",
        action="append",
        default=[],
        metavar="URL",
        help="register the participant with the cluster of the node at this URL. Repeat for more nodes of that "
        "cluster, in case one is down, or for other clusters. Without --coordinator, events go through the first "
        "URL's cluster",
    )
    command.add_argument("--name", help="the name to register under; also required for events")
    for option, text in (
        ("--token-file", "a file with the bearer token to send to nodes"),
        ("--ca", "the CA that issued the nodes' certificates, for https"),
        ("--certificate", "serve https with this certificate"),
        ("--key", "the certificate's private key"),
        ("--client-ca", "nodes with a certificate from this CA need no token"),
    ):
        command.add_argument(option, type=a_path, metavar="FILE", help=text)
    token = command.add_argument(
        "--participant-token-file",
        type=a_path,
        metavar="FILE",
        help="a file with the bearer token that nodes must send",
    )
    keep_name(command, "--caller-token-file", token)
    add_exception_messages(command)


def participant(arguments: argparse.Namespace) -> int:
    """Serve one participant."""
    import uvloop

    set_up_log({"participant": arguments.name})
    set_up_tracing({"service.name": arguments.name or "outlast-participant"})
    try:
        _check(arguments)
        if arguments.reload:
            return asyncio.run(_reloading(arguments))
        if arguments.rehearse is not None:
            from .rehearse import rehearse_all

            return asyncio.run(rehearse_all(arguments))
        return uvloop.run(_participant(arguments))
    except Usage as error:
        return complain(error, USAGE)
    except _Stopped:
        return OK


def _check(arguments: argparse.Namespace) -> None:
    if arguments.register and not arguments.name:
        raise Usage("--register needs --name: a participant is registered under a name")
    arguments.register = node_urls("--register", arguments.register)
    if arguments.name is not None and (fault := fault_of(arguments.name)) is not None:
        raise Usage(f"--name cannot be {fault}")
    for option, kinds in _ONLY.items():
        if arguments.kind not in kinds and getattr(arguments, option[2:].replace("-", "_")):
            named = " and ".join(", ".join(kinds).rsplit(", ", 1))
            raise Usage(f"{option} is for {named}, not for {arguments.kind}")
    if arguments.kind == "sqlite" and not (arguments.operations and arguments.database):
        raise Usage("sqlite needs --operations MODULE:NAME and --database FILE")
    if arguments.kind in _SERVED and not arguments.operations:
        raise Usage(f"{arguments.kind} needs --operations MODULE:NAME; the Operations object may be empty")


async def _reloading(arguments: argparse.Namespace) -> int:
    """Run the same command line in a child process, which restarts on changes."""
    from ..local.ports import free_ports
    from ..local.reloading import run_reloading

    port = arguments.port or free_ports(1)[0]  # the registered URL must stay valid
    # -P: a file in the current directory must not shadow the modules that Outlast itself imports.
    command = [sys.executable, "-P", "-m", "outlast.cluster.cli", *arguments.command_line]
    files = [each for each in (arguments.init_sql, arguments.dsn_file, arguments.rehearse) if each is not None]
    directories = _source_directories(arguments.operations)
    say(f"watching {', '.join(map(str, directories))} for changes", on_stderr=True)
    return await run_reloading([*command, "--reloaded", "--port", str(port)], directories, files=files)


def _source_directories(operations: str) -> list[Path]:
    """The current directory, and the package of the operations if it is elsewhere. Nothing is imported."""
    here, package = Path.cwd(), operations.partition(":")[0].partition(".")[0]
    found = PathFinder.find_spec(package, [str(here)]) or (find_spec(package) if package else None)
    if found is None:
        return [here]
    places = found.submodule_search_locations or ([os.path.dirname(found.origin or "")] if found.has_location else [])
    return [here, *(place for each in places if not (place := Path(each).resolve()).is_relative_to(here))]


def _may_be_mistyped(arguments: argparse.Namespace) -> bool:
    """Whether SQLite is about to create the database, although there is no `--init-sql` to fill it."""
    return arguments.kind == "sqlite" and not arguments.init_sql and not Path(arguments.database).exists()


async def _participant(arguments: argparse.Namespace) -> int:
    from outlast.coordinator.telemetry.log_filter import report_errors
    from outlast.participants.cli.arguments import read_tokens
    from outlast.participants.cli.managers import chosen_manager
    from outlast.participants.server.reload_signal import ReloadSignal
    from outlast.participants.server.server import start
    from outlast.participants.settings import ServerSettings, SettingsError

    freeze_imported_modules()
    stop = asyncio.Event()
    report_errors(asyncio.get_running_loop())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    reload_signal = ReloadSignal(has_tls=arguments.certificate is not None)
    try:
        tokens, caller_tokens = read_tokens(arguments.token_file), read_tokens(arguments.participant_token_file)
        token = next(iter(tokens), None)
        nodes = arguments.coordinator
        if not nodes and arguments.register:
            # A node that is trusted for registration is also trusted for outcomes, as are the nodes that it lists.
            looked = await _look(arguments.register, token, arguments.ca, stop)
            nodes = dict.fromkeys(arguments.register) | _named(looked)  # events use the first node's cluster
        settings = ServerSettings(
            name=arguments.name,
            exception_messages=arguments.exception_messages,
            coordinators=tuple(nodes),
            coordinator_token=token,
            coordinator_ca=arguments.ca,
            caller_token=next(iter(caller_tokens), None),
            older_caller_tokens=tuple(caller_tokens[1:]),
            certificate=arguments.certificate,
            key=arguments.key,
            client_ca=arguments.client_ca,
        )
        sys.path.insert(0, os.getcwd())  # where `python -m` would look for the operations, too
        is_new = _may_be_mistyped(arguments)
        manager = chosen_manager(arguments)
    except SettingsError as error:
        raise Usage(str(error)) from error
    except OSError as error:
        raise Usage(f"{error.filename} cannot be read: {error.strerror}") from error
    try:
        served = await start(manager, host=arguments.host, port=arguments.port, settings=settings)
    except SettingsError as error:
        raise Usage(str(error)) from error
    except OSError as error:
        if error.filename is not None:
            return complain(f"{error.filename} cannot be used: {error.strerror}", FAILED)
        where = f"{arguments.host}, port {arguments.port}"
        return complain(f"cannot listen on {where}: {error.strerror}; choose another --host or --port", FAILED)
    except Exception as error:  # noqa: BLE001  # each resource manager has its own errors for a misconfigured database
        return complain(f"the participant cannot start on {arguments.database or arguments.kind}: {error}", FAILED)
    reload_signal.connect(served.reload)
    try:
        say(f"listening on {served.url}")
        if is_new:
            say(f"{arguments.database} did not exist, so it was created as a new database", on_stderr=True)
        if not nodes:
            say(
                "no nodes are configured, so this participant cannot look up missed decisions: use --coordinator",
                on_stderr=True,
            )
        if arguments.register:
            await _register(arguments, served.url, served.topics, served.operations, token, stop)
        await stop.wait()
    finally:
        await served.stop()
    return OK


async def _register(
    arguments: argparse.Namespace,
    url: str,
    topics: Sequence[str],
    operations: Sequence[str],
    token: str | None,
    stop: asyncio.Event,
) -> None:
    """Register the participant with the cluster of each node given with `--register`."""
    path, body = f"/v1/participants/{arguments.name}", {"url": url, "batch": True}
    if topics:
        body["topics"] = list(topics)
    looked = await _look(arguments.register, token, arguments.ca, stop)
    clusters = dict.fromkeys(says["cluster"] for says in looked.values())
    for cluster in clusters:
        its = [node for node, says in looked.items() if says["cluster"] == cluster]
        # Unresponsive nodes come last. They are needed if all the others exit before there is a leader.
        its += [node for node in arguments.register if node not in looked]
        if topics:
            before = await _ask(its, "GET", "/v1/participants", None, token=token, ca=arguments.ca, stop=stop)
            if fits(before.body, PARTICIPANTS):
                tell_of_rename(arguments.name, url, topics, before.body["participants"])
        listing = body | {"operations": list(operations)} if operations else body
        answer = await _ask(its, "PUT", path, listing, token=token, ca=arguments.ca, stop=stop)
        if operations and answer.code == "unknown_field":  # older nodes do not know the field
            answer = await _ask(its, "PUT", path, body, token=token, ca=arguments.ca, stop=stop)
        if answer.status >= 300:
            raise ProcessTrouble(f"{arguments.name} could not be registered: {answer.trouble}")
        say(f"registered as {arguments.name}" + (f" in {cluster}" if len(clusters) > 1 else ""))
        await tell_of_move(arguments.name, former_url(answer), ca=arguments.ca)
    for node in arguments.register:
        if node not in looked and node not in _named(looked):
            trouble = await _trouble_with(node, token, arguments.ca)
            say(f"{node} {trouble}: if it belongs to another cluster, register {arguments.name} there", on_stderr=True)


async def _trouble_with(url: str, token: str | None, ca: Path | None) -> str:
    """Say why a node has not described its cluster."""
    try:
        async with Caller(token=token, ca=ca) as caller:
            answer = await caller.once("GET", f"{url}/v1/cluster", within_s=_LOOK_S)
    except Unverified as error:
        return f"cannot be verified ({error}; check the URL and --ca)"
    except Unreachable:
        return "is not responding"
    return f"rejects this participant ({answer.trouble})" if answer.status in (401, 403) else "is not responding"


async def _look(urls: Sequence[str], token: str | None, ca: Path | None, stop: asyncio.Event) -> dict[str, Any]:
    """The cluster description from each node that responds, by URL. Waits until at least one does."""
    looked: dict[str, Any] = {}
    async with Caller(token=token, ca=ca) as caller:
        while not looked:
            answer = await _ask(urls, "GET", "/v1/cluster", None, token=token, ca=ca, stop=stop)
            if answer.status in (401, 403):
                raise ProcessTrouble(
                    f"a node given with --register rejects this participant ({answer.trouble}); check --token-file"
                )
            if not fits(answer.body, NODE):
                raise ProcessTrouble(
                    f"{urls[0]}, given with --register, does not respond like a node: {answer.trouble}"
                )
            asked = (caller.once("GET", f"{url}/v1/cluster", within_s=_LOOK_S) for url in urls)
            answers = zip(urls, await asyncio.gather(*asked, return_exceptions=True), strict=True)
            looked = {
                url: each.body for url, each in answers if isinstance(each, ApiResponse) and fits(each.body, NODE)
            }
    return looked


def _named(looked: dict[str, Any]) -> dict[str, None]:
    """The URLs of all nodes in these cluster descriptions."""
    return {str(row["url"]): None for says in looked.values() for row in says["nodes"]}


async def _ask(
    urls: Sequence[str],
    method: str,
    path: str,
    body: object,
    *,
    token: str | None,
    ca: Path | None,
    stop: asyncio.Event,
) -> ApiResponse:
    """Retry a request until a node responds, however long that takes, since everything starts at once after a reboot.

    Raises `ProcessTrouble` if waiting cannot help, and `_Stopped` if this process is told to exit.
    """
    stopping = asyncio.create_task(stop.wait())
    told = False
    try:
        async with Caller(urls, token=token, ca=ca) as caller:
            while True:
                asking = asyncio.create_task(caller.anywhere(method, path, body=body, within_s=_PATIENCE_S))
                await asyncio.wait({asking, stopping}, return_when=asyncio.FIRST_COMPLETED)
                if not asking.done():
                    asking.cancel()
                    await asyncio.wait({asking})
                    raise _Stopped
                try:
                    answer = asking.result()
                    if answer.status not in (429, 503):
                        return answer
                    why = answer.trouble
                except Unverified as error:
                    raise ProcessTrouble(str(error)) from error
                except Unreachable as error:
                    why = str(error)
                if not told:
                    advice = "" if len(urls) > 1 else ". If there are other nodes, repeat --register for each of them"
                    say(f"waiting for the cluster given with --register: {why}{advice}", on_stderr=True)
                told = True
    finally:
        stopping.cancel()
