"""Checks that every epoch (Raft term) has at most one leader.

Two simultaneous leaders in different epochs are allowed: a partitioned or paused leader does not know that it was
deposed, and nothing that it proposes is committed.
"""

from ..history import History


def leaders(history: History) -> list[str]:
    """Compares all claims of leadership, however far apart in time."""
    said: dict[int, dict[str, float]] = {}
    for event in history.of("leads"):
        said.setdefault(event["epoch"], {}).setdefault(event["node"], event["at"])
    complaints = [] if said else ["no leader was ever observed"]
    for epoch, nodes in sorted(said.items()):
        if len(nodes) > 1:
            who = ", ".join(f"{node} (at {at_s:.2f} s)" for node, at_s in nodes.items())
            complaints.append(f"epoch {epoch} has {len(nodes)} leaders: {who}")
    return complaints
