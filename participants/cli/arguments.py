"""The command-line arguments of every command that serves a participant."""

import argparse
import gc
import logging
import os
import re
import sys
from pathlib import Path
from typing import Final

import apsw

from outlast.coordinator.reading.files import Unusable, dsn_in, refuse_readable_by_all, secret_lines, unwrapped
from outlast.coordinator.telemetry.logs import in_log_format, set_up_log
from outlast.coordinator.telemetry.tracing import set_up_tracing

from ..manager import ResourceManager, Unavailable
from ..prepared.database import Misconfigured
from ..records.file import AlreadyOpen
from ..server.server import run
from ..settings import ServerSettings, SettingsError
from ..sqlite.manager import SchemaUnfit
from .argument_types import a_host, a_path, a_port, add_exception_messages

_GARBAGE: Final = 20_000
"""The garbage collector's threshold: net allocations between two searches for cycles. Nodes use the same."""

DSN_VARIABLE: Final = "OUTLAST_DSN"
"""The environment variable that holds the DSN if no argument does."""

_PASSWORD: Final = re.compile(r"^[^:]*://[^/@]*:[^@]+@|\b(?:ssl)?password=", re.IGNORECASE)


def add_server_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds the arguments of every served participant; `server_settings` reads them back."""
    parser.add_argument(
        "--host",
        type=a_host,
        default="127.0.0.1",
        help="the address to listen on; non-loopback addresses require TLS and a token",
    )
    parser.add_argument("--port", type=a_port, default=0, help="the port to listen on; 0 picks a free one")
    parser.add_argument(
        "--coordinator",
        action="append",
        default=[],
        metavar="URL",
        help="a node to ask for the outcome of in-doubt branches, and to send events through; repeat for each node",
    )
    parser.add_argument(
        "--caller-token-file",
        type=a_path,
        help="a file with the bearer token that callers must send; further lines hold older tokens that are still "
        "accepted",
    )
    parser.add_argument(
        "--coordinator-token-file", type=a_path, help="a file with the bearer token to send to coordinators"
    )
    parser.add_argument("--certificate", type=a_path, help="serve https with this certificate")
    parser.add_argument("--key", type=a_path, help="the certificate's private key")
    parser.add_argument("--client-ca", type=a_path, help="callers with a node's certificate from this CA need no token")
    parser.add_argument("--coordinator-ca", type=a_path, help="the CA that issued the coordinators' certificates")
    add_exception_messages(parser)


def add_postgres_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds the arguments that name a PostgreSQL database; `read_dsn` reads the first two back."""
    _add_dsn(parser, "postgresql")
    parser.add_argument("--db-schema", default="public", help="the schema that holds Outlast's tables")
    parser.add_argument(
        "--accept-unsafe",
        action="store_true",
        help="accept a server with fsync off: for tests, and for providers whose storage is durable without it",
    )


def add_leave_alone(parser: argparse.ArgumentParser) -> None:
    """Adds the argument for tables that no branch can change."""
    parser.add_argument(
        "--leave-alone",
        action="append",
        default=[],
        metavar="TABLE",
        help="a table that no operation changes; repeat for each table",
    )


def add_mariadb_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds the arguments that name a MariaDB database; `read_dsn` reads the first two back."""
    _add_dsn(parser, "mariadb")
    add_leave_alone(parser)
    parser.add_argument(
        "--accept-unsafe", action="store_true", help="accept a server that can lose commits in a crash; for tests"
    )


def _add_dsn(parser: argparse.ArgumentParser, scheme: str) -> None:
    parser.add_argument("--dsn-file", type=a_path, help=f"a file that contains {scheme}://user:password@host/database")
    parser.add_argument(
        "--dsn", help=f"the DSN, without a password (other users can see the command line); or set {DSN_VARIABLE}"
    )


def server_settings(arguments: argparse.Namespace) -> ServerSettings:
    """Builds the settings from the arguments of `add_server_arguments`. Raises `SettingsError` or `OSError`."""
    caller_tokens = read_tokens(arguments.caller_token_file)
    coordinator_tokens = read_tokens(arguments.coordinator_token_file)
    return ServerSettings(
        # A program that uses these arguments may have a --name of its own.
        name=getattr(arguments, "participant_name", None),
        exception_messages=getattr(arguments, "exception_messages", False),
        coordinators=tuple(arguments.coordinator),
        caller_token=next(iter(caller_tokens), None),
        older_caller_tokens=tuple(caller_tokens[1:]),
        coordinator_token=next(iter(coordinator_tokens), None),
        certificate=arguments.certificate,
        key=arguments.key,
        client_ca=arguments.client_ca,
        coordinator_ca=arguments.coordinator_ca,
    )


def read_tokens(file: Path | None) -> list[str]:
    """Returns the tokens in a file: one per line, newest first. Raises `SettingsError` or `OSError`."""
    if file is None:
        return []
    try:
        return secret_lines(file)
    except Unusable as error:
        raise SettingsError(str(error)) from error


def read_dsn(dsn: str | None, file: Path | None) -> str:
    """Returns the DSN from the command line, a file, or the environment. Raises `SettingsError` or `OSError`.

    A password on the command line is rejected, because every user of the machine can read it there.
    """
    if dsn is not None and file is not None:
        raise SettingsError("give --dsn or --dsn-file, not both")
    if dsn is not None:
        if _PASSWORD.search(dsn) is not None:
            raise SettingsError("a password in --dsn can be seen by every user of this machine: use --dsn-file")
        return dsn
    if file is not None:
        try:
            refuse_readable_by_all(file)
            return dsn_in(file)
        except Unusable as error:
            raise SettingsError(str(error)) from error
    found = unwrapped(os.environ.get(DSN_VARIABLE, ""))
    if not found:
        raise SettingsError(f"no database is specified: use --dsn-file or --dsn, or set {DSN_VARIABLE}")
    return found


def serve_or_explain(manager: ResourceManager, arguments: argparse.Namespace) -> int:
    """Serves `manager` with the settings in `arguments` until SIGTERM, and returns the exit status.

    An error that the operator can fix is printed as one line. Any other exception is a bug, and keeps its traceback.
    """
    name = getattr(arguments, "participant_name", None)
    set_up_log({"participant": name})
    set_up_tracing({"service.name": name or "outlast-participant"})
    gc.set_threshold(_GARBAGE)
    try:
        run(manager, host=arguments.host, port=arguments.port, settings=server_settings(arguments))
    except (AlreadyOpen, SchemaUnfit, SettingsError, Unavailable, Misconfigured, OSError, apsw.Error) as error:
        print(in_log_format(f"error: {error}", logging.ERROR), file=sys.stderr)
        return 1
    return 0
