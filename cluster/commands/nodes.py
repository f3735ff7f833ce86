"""The options that select which nodes a command calls, and the code that connects to those nodes."""

import argparse
import asyncio
import random
import shlex
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from outlast.coordinator.client.calls import may_have_been_done
from outlast.coordinator.reading.addresses import Misspelt, node_url
from outlast.coordinator.reading.environment import variable
from outlast.coordinator.reading.files import Unusable, path_of, tokens_in, warn_of_wrapping
from outlast.participants.cli.argument_types import a_path

from ..http_client import ApiResponse, Caller, NotConnected, Unreachable, Unverified
from ..local.layout import Running, read_running, running_original
from ..local.process import ProcessTrouble
from ..response_checks import Refusal
from .options import add_data, add_json, has_data_option
from .terminal import FAILED, OK, UNKNOWN, USAGE, complain, print_json


class Usage(Exception):
    """The arguments are incomplete, or contradict each other."""


def add_nodes(command: argparse.ArgumentParser) -> None:
    """Adds the options that name the nodes and their token."""
    command.add_argument(
        "--url", action="append", default=[], help="a node's URL (default: OUTLAST_URL, unless you pass --data)"
    )
    command.add_argument(
        "--token-file", type=a_path, metavar="FILE", help="a file with the bearer token to send to nodes"
    )
    command.add_argument(
        "--ca", type=a_path, metavar="FILE", help="the CA that issued the nodes' certificates, for https"
    )
    add_data(command)
    add_json(command)


def add_participant_access(command: argparse.ArgumentParser) -> None:
    """Adds the options for `participant_access`."""
    command.add_argument(
        "--participant-token-file",
        type=a_path,
        metavar="FILE",
        help="a file with the token to send to participants, or the directory with their own tokens",
    )
    command.add_argument(
        "--participant-ca", type=a_path, metavar="FILE", help="the CA that issued the participants' certificates"
    )


def with_nodes(
    arguments: argparse.Namespace, work: Callable[[argparse.Namespace, Caller], Awaitable[int]] | None = None
) -> int:
    """Run `work`, or `arguments.work`, with connections to the selected nodes. Raises `ProcessTrouble`."""

    async def run() -> int:
        urls, token_file, ca = _nodes(arguments)
        async with Caller(urls, token=read_token(token_file), ca=ca) as caller:
            status = await (work or arguments.work)(arguments, caller)
            for error in caller.distrusted.values():
                complain(f"warning: a node was skipped: {error}", OK)
            return status

    try:
        return asyncio.run(run())
    except Usage as error:
        return complain(error, USAGE)
    except Refusal as error:
        return _refused(arguments, *error.args)
    except Unverified as error:
        return complain(error, FAILED)
    except NotConnected as error:
        return complain(f"the request was not sent: {error}; check the URL, and that the node is running", FAILED)
    except Unreachable as error:
        return complain(f"{error}; check the cluster with `outlast status`", UNKNOWN)


def _refused(arguments: argparse.Namespace, answer: ApiResponse, advice: str = "") -> int:
    """Print why a node rejected the request, and return the exit status."""
    if arguments.json:
        print_json(answer.body)
    if answer.status == 429:
        return complain(f"gave up because the cluster is overloaded: {answer.trouble}", FAILED)
    if answer.status == 404 and not isinstance(answer.body, dict):
        advice += ", which did not come from Outlast's API. Check the URL, including any path that a proxy needs"
    # After these errors the request may or may not have taken effect. Only a retry with the same key can tell.
    is_unknown = answer.status == 503 or answer.code == "internal"
    if not getattr(arguments, "only_shows", False):
        is_unknown |= may_have_been_done(answer.status, answer.code)  # a proxy's 502 or 504, for example
    return complain(f"{answer.trouble}{advice}", UNKNOWN if is_unknown else FAILED)


def names_nodes(arguments: argparse.Namespace) -> bool:
    """Whether nodes are selected by URL, in the arguments or in the environment.

    Copies the environment's settings into `arguments`. The environment is ignored if `--data` names a directory.
    """
    if not arguments.url and not has_data_option(arguments):
        arguments.url = variable("OUTLAST_URL").replace(",", " ").split()
    if arguments.url:
        for name in ("ca", "token_file"):
            if getattr(arguments, name) is None and (said := variable(f"OUTLAST_{name.upper()}")):
                setattr(arguments, name, path_of(said))
    return bool(arguments.url)


def _nodes(arguments: argparse.Namespace) -> tuple[Sequence[str], Path | None, Path | None]:
    """The nodes' URLs, their token file, and their CA file."""
    if names_nodes(arguments):
        return node_urls("--url", arguments.url), arguments.token_file, arguments.ca
    running = read_running(arguments.data)
    if running is None:
        raise ProcessTrouble(
            f"there is no cluster in {arguments.data}; specify its directory with --data, or a node with --url"
        )
    alive = [row.url for row in running.nodes if row.identity is not None and row.identity.alive]
    if not alive:
        raise ProcessTrouble(
            f"no node is running in {arguments.data}; start the cluster with `outlast up --data "
            f"{shlex.quote(str(arguments.data))}`"
        )
    if (original := running_original(arguments.data)) is not None:
        complain(f"warning: {arguments.data} is a copy of {original}, so this command uses the cluster there", OK)
    random.shuffle(alive)
    return alive, *node_access(arguments, running)


def node_access(arguments: argparse.Namespace, running: Running) -> tuple[Path | None, Path | None]:
    """The token file and the CA file for the nodes of a local cluster."""
    token_file = arguments.token_file or (Path(running.token_file) if running.token_file is not None else None)
    return token_file, arguments.ca or (Path(running.ca) if running.ca is not None else None)


def participant_access(arguments: argparse.Namespace) -> tuple[Path | None, Path | None]:
    """The token file, or the directory with token files, and the CA file for calls to participants.

    `outlast certs` creates both next to the nodes' files, and a local cluster has them in its directory.
    """
    token_file, ca = arguments.participant_token_file, arguments.participant_ca
    if names_nodes(arguments):
        if token_file is None and arguments.token_file is not None:
            folder = arguments.token_file.parent
            if (folder / "participant-token").exists():
                return folder / "participant-token", ca or arguments.ca
            if any(folder.glob("participant-*.token")):
                token_file = folder
        return token_file, (ca or arguments.ca) if token_file is not None and token_file.is_dir() else ca
    running = read_running(arguments.data)
    if running is None:
        return token_file, ca
    own = arguments.data / "tls" / "participant-token"
    if token_file is None and own.exists():
        token_file = own
    return token_file, ca or (Path(running.ca) if running.ca is not None else None)


def participant_tokens(arguments: argparse.Namespace, path: Path | None) -> tuple[str | None, dict[str, str]]:
    """The common token for participants, and their own ones by name. `path` is from `participant_access`.

    The own tokens are in the directory `path`, or next to the file `path` unless the user has named that file.
    Raises `Usage`.
    """
    from outlast.coordinator.credentials import own_tokens  # few commands call participants
    from outlast.coordinator.limits import ConfigError

    if path is None or (arguments.participant_token_file is not None and not path.is_dir()):
        return read_token(path), {}
    folder = path if path.is_dir() else path.parent
    common = folder / "participant-token"
    try:
        return read_token(common if common.exists() else None), own_tokens(folder, "--participant-token-file")
    except ConfigError as error:
        raise Usage(str(error)) from error


def node_urls(option: str, urls: Sequence[str]) -> list[str]:
    """Validate the URLs that were passed with a repeatable option. Raises `Usage`."""
    found = []
    for url in urls:
        try:
            found.append(node_url(url))
        except Misspelt as error:
            raise Usage(f"{option} {url} is not a node's URL, such as http://127.0.0.1:7001: {error}") from error
    return found


def read_token(file: Path | None) -> str | None:
    """Read the bearer token from `file`, unless that is None. Raises `Usage`."""
    if file is None:
        return None
    try:
        # During a token rotation the file has several tokens, and the first is the current one.
        token = tokens_in(file)[0].split()[0]
    except OSError as error:
        raise Usage(f"{file} cannot be read: {error.strerror}") from error
    except Unusable as error:
        raise Usage(str(error)) from error
    if not token.isprintable():
        raise Usage(f"{file} does not contain a token")
    warn_of_wrapping(token, file)
    return token
