"""Reports heuristic outcomes: transactions whose data an operator must check."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from .findings import Finding, Severity, seconds_of


def judge(transactions: Iterable[Mapping[str, Any]]) -> Iterable[Finding]:
    """The findings about a list of heuristic transactions. Older versions ignore the filter, and list others too."""
    marked = [txn for txn in transactions if "heuristic" in txn]
    yield from (_heuristic(txn) for txn in marked if txn["heuristic"] not in ("hazard", "incomplete"))
    yield from _hazards([txn for txn in marked if txn["heuristic"] == "hazard"])
    yield from _incomplete([txn for txn in marked if txn["heuristic"] == "incomplete"])


def _heuristic(txn: Mapping[str, Any]) -> Finding:
    gid = txn["gid"]
    if txn["heuristic"] == "contradicted":
        rows = [row for row in txn["branches"] if "heuristic" in row and "resolved" not in row]
        names = ", ".join(f"the branch {row['branch']} is {row['heuristic']}" for row in rows)
        branch = rows[0]["branch"] if rows else "NAME"
        repair = "correct the data manually"
        if any(row["heuristic"] == "unknown" for row in rows):
            repair = (
                "first check that the participant is registered at the right URL and uses the right database. If one "
                "of them is wrong, correct it: Outlast may then find the record and apply the decision, so a manual "
                "repair would duplicate the work. If the record is really lost, restore it from a backup of the "
                'participant\'s database, as "Dropped tables" in `outlast help TROUBLESHOOTING` describes. If you have '
                "no backup, correct the data manually"
            )
            names += (
                " (the participant has no record of work that it acknowledged: Outlast's tables may have been dropped,"
                " emptied or restored from a backup, a failover may have lost the branch, or someone has ended it"
                " manually)"
            )
        if any(row["heuristic"] == "prepared" for row in rows):
            repair = (
                "if a migration has changed the tables of a SQLite branch, revert the migration, or follow "
                '"A SQLite branch cannot commit" in `outlast help TROUBLESHOOTING`. For any other cause, end the '
                "branch and correct the data manually"
            )
        return Finding(
            severity=Severity.CRITICAL,
            code="contradicted",
            where=f"transaction {gid}",
            what=f"the decision is to {txn['decision']}, but a participant cannot apply it: {names}",
            todo=(
                f"{repair}, then record how the branch ended, with --commit or --abort in place of OUTCOME: "
                f"outlast tx resolve {gid} --branch {branch} OUTCOME --note '...'"
            ),
            since=seconds_of(txn["decided_at"]),
            about=(gid, *(row["branch"] for row in rows)),
        )
    rows = [row for row in txn["branches"] if "resolved" in row]
    names = ", ".join(f"{row['branch']} {row['resolved']['outcome']}" for row in rows)
    return Finding(
        severity=Severity.WARNING,
        code="resolved_by_hand",
        where=f"transaction {gid}",
        what=(
            f"an operator resolved branches manually ({names}), "
            + ("against" if txn["heuristic"] == "mixed" else "in accordance with")
            + f" the decision to {txn['decision']}"
        ),
        todo=f"once the data is correct in all databases: outlast tx acknowledge {gid}",
        since=min((at for row in rows if (at := seconds_of(row["resolved"]["at"])) is not None), default=None),
        about=(gid, *(row["branch"] for row in rows)),
    )


def _incomplete(sagas: Sequence[Mapping[str, Any]]) -> Iterable[Finding]:
    """Report all possibly incomplete sagas in one finding, because a restore may produce thousands."""
    if not sagas:
        return
    gid = sagas[0]["gid"]
    yield Finding(
        severity=Severity.WARNING,
        code="incomplete_saga",
        where=_where(sagas),
        what=(
            "the saga may be incomplete: it has committed, but the restored backup lacked it. Outlast cannot tell "
            "whether the saga had further steps that had not started or were still failing"
        ),
        todo=(
            f"check which steps are done (outlast tx show {gid}; to list all such sagas: outlast tx list "
            f"--heuristic), and perform any missing ones manually; then run outlast tx acknowledge {gid}. If you use "
            "events, first clear their deliveries with outlast tx acknowledge --events, and check your subscribers' "
            "data: events that were in flight when the cluster was lost may have been handled twice"
        ),
        since=_first_decision(sagas),
        about=tuple(txn["gid"] for txn in sagas),
    )


def _hazards(transactions: Sequence[Mapping[str, Any]]) -> Iterable[Finding]:
    if not transactions:
        return
    yield Finding(
        severity=Severity.CRITICAL,
        code="heuristic_hazard",
        where=_where(transactions),
        what=(
            "the data may be inconsistent: a restore aborted or resumed the transaction although a participant was "
            "excluded, or may have lost or deleted its records. That participant may have done or undone its "
            "part. A saga is also listed if the restore aborted it without knowing whether its last step had been "
            "approved, or if it ended although a participant has no record of one of its retry steps"
        ),
        todo=(
            "list these transactions with outlast tx list --heuristic. Check and correct the data of each one, and "
            "then pass their gids to outlast tx acknowledge. Other transactions may be affected without being "
            "listed, so also audit your data for the whole time since the backup"
        ),
        since=_first_decision(transactions),
        about=tuple(txn["gid"] for txn in transactions),
    )


def _where(transactions: Sequence[Mapping[str, Any]]) -> str:
    gid = transactions[0]["gid"]
    return f"transaction {gid}" if len(transactions) == 1 else f"{len(transactions)} transactions, such as {gid}"


def _first_decision(transactions: Sequence[Mapping[str, Any]]) -> float | None:
    return min((at for txn in transactions if (at := seconds_of(txn["decided_at"])) is not None), default=None)
