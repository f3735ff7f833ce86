"""Checks atomicity: a transaction's rows are in all of its databases or in none, matching its reported outcome."""

from ..history import History


def atomicity(history: History) -> list[str]:
    """Compares the databases with each other, and with every outcome that was reported."""
    complaints = []
    told = {gid: outcome for gid, outcome, _ in history.sightings()}
    somewhere: set[str] = set()
    for sort, marks in history.marks().items():
        missing = sorted(set(history.books.get(sort, ())) - set(marks))
        if missing:
            complaints.append(f"the {sort} transactions were not read from the database of {', '.join(missing)}")
            continue
        where: dict[str, list[str]] = {}
        for participant, orders in marks.items():
            for gid in orders.values():
                where.setdefault(gid, []).append(participant)
        somewhere |= set(where)
        for gid, found in where.items():
            if len(found) != len(marks):
                complaints.append(f"{gid} exists only at {', '.join(sorted(found))}")
            if told.get(gid) == "aborted":
                complaints.append(f"{gid} was reported as aborted, but exists at {', '.join(sorted(found))}")
    complaints += [
        f"{gid} was reported as committed, but is in no database"
        for gid, outcome in told.items()
        if outcome == "committed" and gid not in somewhere
    ]
    return complaints
