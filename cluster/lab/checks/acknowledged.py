"""Checks that acknowledged transactions are kept: they are there at the end, on every node and in every database."""

from typing import Final

from ..history import SHOP, History

_SLACK_S: Final = 60.0


def never_committed(history: History) -> list[str]:
    """The sorts of transactions for which no client has been told of a commit."""
    committed = {
        asked.get("of", SHOP)
        for asked, answer in history.requests()
        if answer is not None and answer.get("gid") is not None and answer["outcome"] == "committed"
    }
    return [sort for sort in history.books if sort not in committed]


def acknowledged(history: History) -> list[str]:
    """Compares the answers that clients got with what nodes and databases have at rest."""
    complaints = []
    told: dict[str, tuple[str, str, str, float]] = {}
    for asked, answer in history.requests():
        if answer is not None and answer.get("gid") is not None and answer["outcome"] != "unknown":
            outcome = answer["outcome"]
            if answer["gid"] not in told or outcome != "undecided":
                told[answer["gid"]] = (asked["key"], asked.get("of", SHOP), outcome, answer["at"])
    complaints += [
        f"no {sort} transaction was acknowledged as committed, so the run proves nothing"
        for sort in never_committed(history)
    ]
    said: dict[str, dict[str, str]] = {}
    looked_s = 0.0
    for event in history.of("final"):
        said.setdefault(event["gid"], {})[event["node"]] = event["outcome"]
        looked_s = max(looked_s, event["at"])
    marks = history.marks()
    retention_s = history.run["retention_s"]
    for gid, (key, sort, outcome, at_s) in told.items():
        for node in history.nodes:
            found = said.get(gid, {}).get(node)
            if found == "missing":
                complaints.append(f"{gid} was acknowledged at {at_s:.2f} s, but {node} has no record of it")
            if found == "forgotten" and looked_s - at_s < retention_s - _SLACK_S:
                complaints.append(f"{gid} was acknowledged at {at_s:.2f} s, but has expired too early on {node}")
            if found is None:
                complaints.append(f"{gid} was acknowledged at {at_s:.2f} s, and {node} was not asked about it")
        if outcome == "committed":
            complaints += [
                f"{key} was reported as committed under {gid}, but {participant} has it as {orders.get(key)}"
                for participant, orders in marks.get(sort, {}).items()
                if orders.get(key) != gid
            ]
    asked_for = {asked["key"] for asked, _ in history.requests()}
    complaints += [
        f"{participant} has order {order}, which no customer placed"
        for found_at in marks.values()
        for participant, orders in found_at.items()
        for order in orders
        if order not in asked_for
    ]
    return complaints
