"""Helpers for declaring command-line arguments: subparsers, shared options and numeric types.

Argument types such as ports and paths are in `participants/cli/argument_types.py`.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from outlast.participants.cli.argument_types import a_path

from .terminal import USAGE

DEFAULT_DATA: Final = ".outlast"

_OMITTED_DATA: Final = Path(DEFAULT_DATA)
"""The value of `--data` if the option is omitted. Only its identity tells it apart from `--data .outlast`."""

if TYPE_CHECKING:
    Commands = argparse._SubParsersAction[argparse.ArgumentParser]  # noqa: SLF001  # it has no public name


class Formatter(argparse.RawDescriptionHelpFormatter):
    """Keeps the examples' line breaks, and does not wrap at 24 columns."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=32)


# ------------------------------------------------------------------------------------------------ commands


def add_command(commands: Commands, name: str, summary: str) -> argparse.ArgumentParser:
    """Add a command, without arguments yet."""
    description = summary[0].upper() + summary[1:] + "."
    command = commands.add_parser(name, help=summary, description=description)
    command.set_defaults(usage_error=command.error)
    return command


def add_commands(parser: argparse.ArgumentParser, metavar: str) -> Commands:
    """Add subcommands to `parser`. If none is given, the command prints its help and fails."""

    def show(_: argparse.Namespace) -> int:
        parser.print_help(sys.stderr)
        return USAGE

    parser.set_defaults(run=show)
    return parser.add_subparsers(metavar=metavar)


def add_alias(commands: Commands, alias: str, name: str) -> None:
    """Accept `alias` for the command `name`, without listing it in the help."""
    commands.choices[alias] = commands.choices[name]


def add_verb(command: argparse.ArgumentParser, name: str, summary: str) -> argparse.ArgumentParser:
    """Add a subcommand to a command that also has positional arguments of its own, which argparse cannot combine.

    The subcommand is selected if `name` is the command's first argument.
    """
    verb = argparse.ArgumentParser(prog=f"{command.prog} {name}", description=summary[0].upper() + summary[1:] + ".")
    verb.set_defaults(usage_error=verb.error)
    parse_own = command.parse_known_args

    def parse(words: Sequence[str], namespace: Any = None) -> tuple[Any, list[str]]:
        return (
            verb.parse_known_args(words[1:], namespace) if words and words[0] == name else parse_own(words, namespace)
        )

    vars(command).update(parse_known_args=parse, verbs={**verbs_of(command), name: verb})
    command.description = f"{command.description}\nTo {summary}, see `{verb.prog} --help`."
    return verb


def verbs_of(command: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """The subcommands that were added with `add_verb`."""
    return getattr(command, "verbs", {})


def show_examples(command: argparse.ArgumentParser, *lines: str) -> None:
    """Add examples to the end of the command's help."""
    command.formatter_class = Formatter
    command.epilog = "examples:\n" + "\n".join(f"  {line}" for line in lines)


# ------------------------------------------------------------------------------------------------ options


def keep_name(command: argparse.ArgumentParser, former: str, option: argparse.Action) -> None:
    """Accept an option's former name as an alias, so that old scripts keep working, and mention it in the help."""
    command._option_string_actions[former] = option  # noqa: SLF001  # argparse has no hidden aliases
    option.help = f"{option.help} (formerly {former})"


def add_data(command: argparse.ArgumentParser) -> None:
    """Adds `--data`, for commands that work on a local cluster."""
    command.add_argument(
        "--data",
        type=a_path,
        default=_OMITTED_DATA,
        metavar="DIR",
        help="the local cluster's directory (default: %(default)s)",
    )


def has_data_option(arguments: argparse.Namespace) -> bool:
    """Whether the user passed `--data`, even if it names the default directory."""
    return arguments.data is not _OMITTED_DATA


def add_json(command: argparse.ArgumentParser) -> None:
    """Adds `--json`, which every command that prints a result has."""
    command.add_argument("--json", action="store_true", help="print the result as JSON")


def add_rejoin(command: argparse.ArgumentParser) -> None:
    """Adds `--rejoin`, for commands that start a node."""
    command.add_argument(
        "--rejoin",
        action="store_true",
        help="after a lost disk: start the node empty, and fetch the state from the other nodes",
    )


# ------------------------------------------------------------------------------------------------ numbers


def a_count(text: str) -> int:
    """Parse a positive integer."""
    if not text.isascii() or not text.isdigit() or int(text[:9]) == 0:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return int(text[:9])


def an_amount(text: str) -> float:
    """Parse a positive number, such as a duration or a rate."""
    try:
        value = float(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text} is not a number") from error
    if not 0 < value < 1e6:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return value
