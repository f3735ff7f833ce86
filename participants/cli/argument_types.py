"""Validates and converts the values of command-line arguments: paths, hosts, ports and strings."""

import argparse
from collections.abc import Callable
from pathlib import Path

from outlast.coordinator.reading.addresses import host_of, port_of
from outlast.coordinator.reading.files import path_of


def _understood[T](read: Callable[[str], T], text: str) -> T:
    try:
        return read(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def a_path(text: str) -> Path:
    """A file or directory path. `~` is expanded even where the shell leaves it, as in --data=~/outlast."""
    return _understood(path_of, text)


def a_host(text: str) -> str:
    """A host to listen on."""
    return _understood(host_of, text)


def a_port(text: str) -> int:
    """A port, or 0."""
    return 0 if text.strip() == "0" else _understood(port_of, text)


def a_text(text: str) -> str:
    """A non-empty string. An empty one is rejected, because it may come from an unset shell variable."""
    if not text.strip():
        raise argparse.ArgumentTypeError("it is empty; did it come from an unset shell variable?")
    return text


def add_exception_messages(parser: argparse.ArgumentParser) -> None:
    """Adds the argument that reveals the messages of unhandled exceptions."""
    parser.add_argument(
        "--exception-messages",
        action="store_true",
        help="report a failing operation's exception with its message, which may hold secrets, and not only its class",
    )
