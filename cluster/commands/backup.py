"""`outlast backup` and `outlast restore`: save a cluster's state to a file, and load it into a new cluster."""

import argparse
import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, Final

from outlast.coordinator.ledger.backup_file import CopyBroken, CopyHeader, CopyReader
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.lost_range import EPOCH_MARGIN, EPOCH_USABLE_MAX
from outlast.coordinator.ledger.record_codec import Newer
from outlast.coordinator.reading.json_text import Malformed
from outlast.participants.cli.argument_types import a_path

from ..atomic_files import place
from ..http_client import ApiResponse, Caller, NotConnected, Unreachable, Unverified
from ..local.process import ProcessTrouble
from ..replication.log import NeedsNewer
from ..response_checks import fits, reconciliation
from .confirmation import objection
from .nodes import add_nodes, with_nodes
from .options import a_count, an_amount, show_examples
from .terminal import FAILED, OK, UNKNOWN, USAGE, complain, print_json

_PART_BYTES: Final = 1 << 20
_LEADER_S: Final = 30.0
"""How long to keep retrying while a newly started cluster is not ready to accept a backup."""
_PAUSE_S: Final = 0.2
_STALL_S: Final = 60.0
"""How long a stalled connection is kept open. Nodes time out sooner."""
_NOTHING_SAVED: Final = (
    "warning: this backup has no transactions. That is normal for a new or idle cluster. Otherwise, the nodes may have "
    "started without their data, so keep your earlier backups (`outlast help BACKUP`)"
)


def backup_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast backup`."""
    command.set_defaults(run=backup)
    show_examples(
        command,
        "outlast backup monday.outlast",
        "outlast backup --verify monday.outlast      check a backup and describe its contents",
    )
    command.add_argument("file", type=a_path, metavar="FILE", help="the backup file to create; it must not exist")
    command.add_argument("--verify", action="store_true", help="check an existing backup, without contacting a cluster")
    add_nodes(command)


def backup(arguments: argparse.Namespace) -> int:
    """Back up a running cluster, or verify a backup."""
    if arguments.verify:
        header, size = read_backup(arguments.file)
        _require_restorable(arguments.file, header)
        _show(arguments, arguments.file, header, size)
        return OK
    if str(arguments.file) == "-":
        return complain("a backup cannot be written to standard output; give a file name", USAGE)
    if arguments.file.exists():
        raise ProcessTrouble(f"{arguments.file} is there already, so no backup was made; choose another name")
    return with_nodes(arguments, _backup)


async def _backup(arguments: argparse.Namespace, caller: Caller) -> int:
    file: Path = arguments.file
    last: ApiResponse | Unreachable = Unreachable("no node is configured")
    for url in caller.urls:
        try:
            found = await _fetch(caller, url, file)
        except Unverified as error:
            if not caller.can_skip(error):
                raise
            continue
        except (Unreachable, CopyBroken) as error:
            if not isinstance(last, ApiResponse):  # a node's response explains more than a failed connection
                last = error if isinstance(error, Unreachable) else Unreachable(f"{url}: {error}")
            continue
        if not isinstance(found, ApiResponse):
            _show(arguments, file, *found)
            return OK
        last = found
        if last.status != 503:
            break
    if isinstance(last, ApiResponse):
        return complain(f"no backup was made: {last.trouble}", FAILED)
    return complain(f"no backup was made: {last}", FAILED)


async def _fetch(caller: Caller, url: str, file: Path) -> tuple[CopyHeader, int] | ApiResponse:
    """Download a backup from one node. Raises `Unreachable`, `CopyBroken` or `ProcessTrouble`."""
    draft = file.with_name(f".{file.name}.{os.getpid()}.partial")
    reader = CopyReader()
    loop = asyncio.get_running_loop()
    try:
        try:
            with private(draft) as out:

                def take(part: bytes) -> None:
                    reader.feed(part)
                    out.write(part)

                refused = await caller.download(f"{url}/v1/backup", take, stall_s=_STALL_S)
                if refused is not None:
                    return refused
                header, _trailer = reader.end()
                out.flush()
                await loop.run_in_executor(None, os.fsync, out.fileno())
            await loop.run_in_executor(None, put_in_place, draft, file)
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise ProcessTrouble(f"{file} cannot be written: {error.strerror}") from error
    return header, reader.size


def private(file: Path) -> BinaryIO:
    """Create a file that only its owner can read: backups contain payloads and idempotency keys. Raises OSError."""
    return open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb")


def put_in_place(draft: Path, file: Path) -> None:
    """Durably move a synced file to its final name, without overwriting anything. Raises OSError."""
    place(draft, file)
    folder = os.open(file.absolute().parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def read_backup(file: Path) -> tuple[CopyHeader, int]:
    """Verify the checksums of a backup file, and return its header and size. Raises `ProcessTrouble`."""
    reader = CopyReader()
    with _readable(file):
        for part in parts_of(file):
            reader.feed(part)
        header, _trailer = reader.end()
    return header, reader.size


def _require_restorable(file: Path, header: CopyHeader) -> None:
    """Validate a backup's contents as the nodes do during a restore. Raises `ProcessTrouble`."""
    reader, ledger = CopyReader(), Ledger(header.cluster)
    try:
        with _readable(file):
            for part in parts_of(file):
                for piece in reader.feed(part):
                    ledger.feed(piece, foreign=True)
    except Newer, NeedsNewer:
        complain("warning: a newer version of Outlast made this backup, so only its checksums were verified", OK)
        return
    except Malformed as error:
        raise ProcessTrouble(f"{file} cannot be restored, although its checksums are correct: {error}") from error
    if not ledger.is_whole:
        raise ProcessTrouble(f"{file} cannot be restored: some of its transactions are missing")


@contextlib.contextmanager
def _readable(file: Path) -> Iterator[None]:
    try:
        yield
    except CopyBroken as error:
        raise ProcessTrouble(f"{file} is not a valid backup: {error}") from error
    except OSError as error:
        raise ProcessTrouble(f"{file} cannot be read: {error.strerror}") from error


def parts_of(file: Path) -> Iterator[bytes]:
    """Yield the file's contents in chunks. Raises OSError."""
    with file.open("rb") as opened:
        while part := opened.read(_PART_BYTES):
            yield part


def document(file: Path, header: CopyHeader, size: int) -> dict[str, Any]:
    """The JSON description of a backup."""
    return {**header.to_plain(), "made_at": _made_at(header), "file": str(file), "bytes": size}


def _cutoff(header: CopyHeader) -> str:
    """When the backup's data ends. Operators audit their own data from that time on."""
    if header.certain:
        return f"the backup was taken at {_made_at(header)}"
    return (
        f"`outlast recover` wrote this backup at {_made_at(header)}, but the data in it ends earlier, with the last "
        "usable log entry on the recovered disk"
    )


def _made_at(header: CopyHeader) -> str:
    return timestamp(header.made_at)


def timestamp(unix_ms: int) -> str:
    """A time in the form in which a backup's time is shown."""
    return datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _show(arguments: argparse.Namespace, file: Path, header: CopyHeader, size: int) -> None:
    if header.newest is None:
        complain(_NOTHING_SAVED, OK)
    shown = document(file, header, size)
    if arguments.json:
        print_json(shown)
        return
    when = "as of" if header.certain else "that was recovered at"
    print(
        f"{file}: a whole copy of the cluster {header.cluster} {when} {shown['made_at']}, {size} bytes\n"
        f"  {header.transactions} transactions, {header.undecided} of them undecided; epoch {header.epoch}, "
        f"generation {header.generation}"
    )


# ------------------------------------------------------------------------------------------------ restore


_QUIET_S: Final = 5.0
"""How long a reconciliation may take before the command names the participants that it is waiting for."""

_LOST_REGISTRATIONS: Final = (
    "Participants and subscriptions that were added since then are lost, unless you have registered them with the new "
    "cluster"
)

_UNUSABLE_EPOCH: Final = (
    "warning: the restored cluster starts above epoch {}, but Outlast's own participants reject epochs above {} with "
    "status 400. If you mistyped --above-epoch, empty the nodes, raise their generation, and restore the original "
    "backup again (`outlast help BACKUP`)"
)
_EMPTY: Final = (
    "this backup has no transactions. That is normal if the cluster was idle when the backup was taken. However, if "
    "the nodes had started without their data before then, the backup contains the wrong cluster, and you need an "
    "earlier one (`outlast help BACKUP`)"
)

_LOST_KEYS: Final = (
    "idempotency keys that were first used after the backup are lost. If a client retries a request with such a key, "
    "the transaction runs again (`outlast help BACKUP`)"
)

_LOST_ANSWERS: Final = (
    "approvals, refusals and manual resolutions that were recorded after the backup may be lost. If you have resolved "
    "a saga step or given up an event since then, the cluster may repeat your manual work, so check the data"
)

_REPEATED_EVENTS: Final = (
    "events that were handled just before the cluster was lost may be delivered again. If your services publish "
    "events, check their subscribers' data for duplicates"
)

_ONE_SIDED: Final = (
    "warning: transactions may now abort although {name} has done its part, or commit although {name} has undone its "
    "part. Some transactions may be known only to {name}, so audit your data for the whole time since the backup. A "
    "cluster below log level 10 does not mark the affected transactions (`outlast help BACKUP`). Otherwise, when "
    "the reconciliation has ended, start with the transactions that this command lists: "
    "outlast tx list --limit 1000 --heuristic"
)


def restore_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast restore`."""
    command.set_defaults(run=restore)
    show_examples(
        command,
        "outlast restore monday.outlast",
        "outlast restore --status            show the progress of the reconciliation",
    )
    command.add_argument("file", type=a_path, nargs="?", metavar="FILE", help="a file created by `outlast backup`")
    command.add_argument("--status", action="store_true", help="only show the progress of the reconciliation")
    command.add_argument(
        "--without",
        metavar="NAME",
        help="stop waiting for a participant that is permanently gone, or cannot report what it has committed",
    )
    command.add_argument(
        "--above-epoch",
        type=a_count,
        default=0,
        metavar="N",
        help="start above epoch N, if a participant has seen that epoch",
    )
    add_wait(command)
    add_nodes(command)


def add_wait(command: argparse.ArgumentParser) -> None:
    """Adds `--wait`, the timeout for `await_reconciliation`."""
    what = "seconds to wait for the reconciliation to finish (default: %(default)g)"
    command.add_argument("--wait", type=an_amount, default=60.0, metavar="S", help=what)


def restore(arguments: argparse.Namespace) -> int:
    """Restore a backup into a new cluster, show the progress of the reconciliation, or exclude a participant."""
    if arguments.file is not None and (arguments.status or arguments.without is not None):
        # Not an error, because scripts may repeat the whole restore command with one of these options added.
        option = "--status" if arguments.without is None else "--without"
        complain(f"warning: {arguments.file} is ignored, because {option} does not restore a backup", OK)
    if arguments.without is not None:
        return with_nodes(arguments, _leave_out)
    if arguments.status:
        return with_nodes(arguments, _status)
    if arguments.file is None:
        return complain("name the backup to restore, or use --status", USAGE)
    header, size = read_backup(arguments.file)
    if _declines_unusable_epoch(arguments.above_epoch):
        return complain("nothing was restored", FAILED)
    return with_nodes(arguments, lambda asked, caller: _restore(asked, caller, header, size))


def _declines_unusable_epoch(above: int) -> bool:
    """Ask before a restore that would have to be repeated on emptied nodes.

    Without a terminal, the restore goes ahead and warns afterwards, because custom participants accept such epochs.
    """
    if above + EPOCH_MARGIN < EPOCH_USABLE_MAX or not sys.stdin.isatty():
        return False
    risk = (
        f"With --above-epoch {above}, the cluster would start above epoch {above + EPOCH_MARGIN}, but Outlast's own "
        f"participants reject epochs above {EPOCH_USABLE_MAX}."
    )
    return objection(risk, "Restore anyway?") is not None


async def _restore(arguments: argparse.Namespace, caller: Caller, header: CopyHeader, size: int) -> int:
    answer = await upload_backup(caller, arguments.file, size, above=arguments.above_epoch)
    if answer.status != 200:
        if arguments.json:
            print_json(answer.body)
        return complain(answer.trouble, UNKNOWN if _is_unknown(answer) else FAILED)
    print(
        f"restored {header.transactions} transactions; reconciling with the participants ...",
        file=sys.stderr if arguments.json else sys.stdout,
        flush=True,
    )
    if fits(answer.body, {"epoch_base": int}) and answer.body["epoch_base"] >= EPOCH_USABLE_MAX:
        complain(_UNUSABLE_EPOCH.format(answer.body["epoch_base"], EPOCH_USABLE_MAX), OK)
    complain(f"{_cutoff(header)}. {_LOST_REGISTRATIONS}", OK)
    if header.newest is None:
        complain(_EMPTY, OK)
    complain(_LOST_KEYS, OK)
    complain(_LOST_ANSWERS, OK)
    complain(_REPEATED_EVENTS, OK)
    found = await await_reconciliation(caller, min(arguments.wait, _QUIET_S))
    if found["open"] and arguments.wait > _QUIET_S:
        if found["waiting_for"]:
            complain(f"waiting for {', '.join(found['waiting_for'])} ...", OK)
        found = await await_reconciliation(caller, arguments.wait - _QUIET_S)
    _show_status(arguments, found)
    return OK if not found["open"] else _still_open(found)


async def upload_backup(
    caller: Caller, file: Path, size: int, *, above: int = 0, within_s: float = _LEADER_S
) -> ApiResponse:
    """Upload a backup, and return the cluster's response.

    Retries while there is no leader or the nodes have not reached the backup's log level, and after an unknown result
    if the cluster is still empty. Raises `Unreachable` if the result is unknown, and `NotConnected` if no node was
    reachable.
    """
    deadline_s = time.monotonic() + within_s
    while True:
        last: ApiResponse | NotConnected = NotConnected("no node is configured")
        for url in caller.urls:
            try:
                last = await caller.upload(
                    f"{url}/v1/restore?above_epoch={above}", parts_of(file), size=size, stall_s=_STALL_S
                )
            except NotConnected as error:
                if not isinstance(last, ApiResponse):  # a node's response explains more than a failed connection
                    last = error
                continue
            except Unverified as error:
                if not caller.can_skip(error):
                    raise
                continue
            if last.status != 503 or (_is_unknown(last) and not await _is_fresh(caller)):
                return last
        if time.monotonic() > deadline_s:
            if isinstance(last, NotConnected):
                raise last
            return last
        await asyncio.sleep(_PAUSE_S)


def _is_unknown(answer: ApiResponse) -> bool:
    return isinstance(answer.body, dict) and answer.body.get("code") in ("unknown", "internal")


async def _is_fresh(caller: Caller) -> bool:
    """Whether the leader confirms that no backup has been restored."""
    try:
        answer = await caller.anywhere("GET", "/v1/reconciliation", within_s=_LEADER_S)
    except Unreachable:
        return False
    return answer.status == 200 and isinstance(answer.body, dict) and answer.body.get("fresh") is True


async def await_reconciliation(caller: Caller, within_s: float) -> dict[str, Any]:
    """Wait up to `within_s` for the reconciliation to finish, and return its progress. Raises `Unreachable`."""
    deadline_s = time.monotonic() + within_s
    while True:
        answer = await caller.anywhere("GET", "/v1/reconciliation", within_s=_LEADER_S)
        if answer.status != 200:
            raise Unreachable(answer.trouble)
        found = reconciliation(answer)
        if not found["open"] or time.monotonic() > deadline_s:
            return found
        await asyncio.sleep(_PAUSE_S)


async def _status(arguments: argparse.Namespace, caller: Caller) -> int:
    _show_status(arguments, await await_reconciliation(caller, 0.0))
    return OK


async def _leave_out(arguments: argparse.Namespace, caller: Caller) -> int:
    body = {"without": arguments.without}
    answer = await caller.anywhere("PUT", "/v1/reconciliation", body=body, within_s=_LEADER_S)
    if answer.status != 200:
        advice = "; restore the backup first, then use --without" if arguments.file and answer.status == 409 else ""
        return complain(answer.trouble + advice, FAILED)
    complain(_ONE_SIDED.format(name=arguments.without), OK)
    # The hazards are marked only as the reconciliation proceeds, so an immediate listing would miss them.
    found = await await_reconciliation(caller, min(arguments.wait, _QUIET_S))
    if found["open"] and not found["waiting_for"] and arguments.wait > _QUIET_S:
        found = await await_reconciliation(caller, arguments.wait - _QUIET_S)
    _show_status(arguments, found)
    if found["open"]:
        waiting = f": it is still waiting for {', '.join(found['waiting_for'])}" if found["waiting_for"] else ""
        complain(f"warning: the reconciliation has not ended{waiting}. Check it with `outlast restore --status`", OK)
    return OK


def _show_status(arguments: argparse.Namespace, found: dict[str, Any]) -> None:
    warn_of_doubtful_data(found)
    if arguments.json:
        print_json(found)
        return
    for line in status_lines(found):
        print(line)


def warn_of_doubtful_data(found: dict[str, Any]) -> None:
    """Report on stderr which transactions the reconciliation may have got wrong or missed."""
    if count := found.get("heuristic"):
        subject = "1 transaction has" if count == 1 else f"{count} transactions have"
        complain(
            f"warning: {subject} a heuristic outcome, so your data may be inconsistent. Run `outlast doctor` to see "
            "what you must check",
            OK,
        )
    for name in found.get("unlisted_sagas", ()):
        complain(
            f"warning: participant {name} cannot list its sagas, so sagas that began after the backup may be half "
            'done. Copy its records now, before it deletes them, and audit them: see "Custom participants" in '
            "`outlast help BACKUP`",
            OK,
        )


def status_lines(found: dict[str, Any]) -> Iterator[str]:
    """Describe the progress of the reconciliation."""
    outcomes = {"forgotten": "already ended (outcome unknown)"}
    settled = ", ".join(f"{count} {outcomes.get(what, what)}" for what, count in found["settled"].items())
    if found["awaits_copy"]:
        yield "this cluster is waiting for a backup to be restored: outlast restore FILE"
        return
    if not found["open"]:
        yield "nothing is left to reconcile" + (
            f" (transactions handled: {settled})" if any(found["settled"].values()) else ""
        )
        if found["settled"].get("forgotten"):
            yield "the leader's log names the transactions whose outcome is unknown; look them up in your own data"
        if found.get("fresh") is True:
            yield "this cluster is empty: no backup has been restored into it"
        return
    yield (
        f"reconciling: {found['undecided']} undecided, {found['prepared']} prepared at participants; so far: {settled}"
    )
    for name, view in found["participants"].items():
        if view["trouble"] or view["can_tell"] is False:
            yield f"  {name}: {view['trouble'] or 'cannot report what it has committed'}"
    if found["prepared"] and any(
        view["can_tell"] is False and name not in found["without"] for name, view in found["participants"].items()
    ):
        yield (
            "  --without can abort a prepared transaction even if the excluded participant has committed one of its "
            'branches. First follow "Custom participants" in `outlast help BACKUP`'
        )
    if found["without"]:
        yield f"  excluded: {', '.join(found['without'])}"


def _still_open(found: dict[str, Any]) -> int:
    names = ", ".join(found["waiting_for"]) or "its participants"
    return complain(
        f"the backup is restored, but the reconciliation is still waiting for {names}. It continues in the "
        "background; check it with `outlast restore --status`. Start the participants that are down, and register the "
        "new URL of any that have moved. Excluding a participant can leave transactions half done, so use --without "
        "only if its database is lost. For a participant that cannot report its records, follow "
        '"Custom participants" in `outlast help BACKUP`',
        UNKNOWN,
    )
