"""Checks incoming Raft messages before pysyncobj handles them, so that no acknowledged command is lost.

pysyncobj deviates from Raft in a few places. Each deviation is harmless until delayed messages coincide with a failure.
Then commands that a majority acknowledged can disappear, or uncommitted commands can be applied. The `MessageGuard`
inspects every message for pysyncobj, and passes it on only in a form that pysyncobj handles as Raft specifies. (Nearly
all `append_entries` simply extend the log. `replica.py` handles those without pysyncobj.)

**Followers truncate without a conflict.** Raft deletes entries only where they differ from the leader's. pysyncobj
deletes everything after the message's previous entry, and then appends the message's entries. A message that repeats
older entries, or carries none, can therefore cut off entries that the follower has acknowledged. If the leader dies
before it resends them, they are no longer on a majority. *Fix:* entries that the log already holds, with the same index
and term, are removed from the message, and its previous entry is moved past them. The remainder either extends the log,
or conflicts and may truncate it. If nothing remains, the message is reduced to a heartbeat (term, leader, commit
index), and the follower confirms its log up to the message's last entry. It confirms nothing beyond that entry, because
later entries may come from another leader.

**The commit index may cover entries that were not compared.** *Fix:* a reduced message commits only up to its last
entry. A message without a previous entry (a piece of a snapshot) compares nothing, so it commits nothing. pysyncobj
would raise the commit index over a tail that the leader never saw.

**Acknowledgements carry no term.** An acknowledgement that arrives when the same node leads a later term refers to
entries that may since have been replaced. *Fix:* every message's envelope carries the sender's term, and
acknowledgements from another term are ignored. So are acknowledgements of entries that the leader does not have.

**Where logs differ, the leader backs up by one entry per message.** Messages sent in the meantime are rejected with a
higher index again, so the leader never gets past a long tail of another leader's entries. *Fix:* the rejection names
the first entry of the conflicting term.

**Entries from before a follower's snapshot are rejected.** A follower can install one leader's snapshot while the next
leader is sending it older entries. That leader would ignore the rejections as stale, and resend forever. *Fix:* the
follower skips those entries. They are committed, so they match every later leader's.

**Votes are counted with an integer.** A duplicated vote counts twice, so two nodes could lead the same term. *Fix:* the
guard keeps the set of nodes that have voted in the term.

A follower must never replace an entry that it knows to be committed. If a leader asks for that, the logs have diverged,
and `LogDiverged` stops the node before the damage spreads.

This module does no I/O and reads no clock. It sees the node only through `LogView`.
"""

from dataclasses import dataclass
from typing import Protocol

from ..network.messages import Message


class LogDiverged(Exception):
    """A leader tried to replace an entry that this node knows to be committed. The node must stop."""


class LogView(Protocol):
    """What the guard can see of this node."""

    @property
    def term(self) -> int:
        """The node's current term."""
        ...

    @property
    def commit_index(self) -> int:
        """The index of the last entry that the node knows to be committed."""
        ...

    @property
    def last_index(self) -> int:
        """The index of the last entry in the node's log."""
        ...

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, or None if the log has no such entry."""
        ...


@dataclass(slots=True, kw_only=True)
class GuardVerdict:
    """How to handle an `append_entries`. Not frozen, because freezing would dominate the cost per message."""

    message: Message
    """The message that pysyncobj gets instead."""

    confirmed_index: int | None = None
    """If set, acknowledge the log up to this index, because pysyncobj will not answer the message."""

    wanted_index: int | None = None
    """If set, reject the message and ask for entries from this index. If both indexes are None, pysyncobj answers."""


class MessageGuard:
    """Applies the corrections described above. Its only state is the set of votes in the current election."""

    def __init__(self) -> None:
        self._election = 0
        self._voters: set[str] = set()

    def append(self, message: Message, view: LogView) -> GuardVerdict:
        """Decide how to handle an `append_entries`. Raises `LogDiverged`."""
        if message["term"] < view.term:
            return GuardVerdict(message=message)  # from a deposed leader: pysyncobj ignores it without answering
        if "prevLogIdx" not in message:
            return GuardVerdict(message=message | {"commit_index": min(message["commit_index"], view.commit_index)})
        previous, previous_term = message["prevLogIdx"], message["prevLogTerm"]
        own_term = view.term_at(previous)
        if own_term != previous_term:
            if own_term is not None and previous <= view.commit_index:
                raise LogDiverged(
                    f"entry {previous} is committed here in term {own_term}, "
                    f"but the leader of term {message['term']} has it in term {previous_term}"
                )
            if own_term is None and previous < min(view.commit_index, view.last_index):
                return self._skip_compacted(message, view)
            if own_term is None:
                return GuardVerdict(message=message)  # pysyncobj says where its log ends
            return GuardVerdict(
                message=_heartbeat(message, view.commit_index), wanted_index=_first_in_doubt(previous, view)
            )
        entries = message["entries"]
        held = 0
        for _command, index, term in entries:
            if view.term_at(index) != term:
                break
            previous, previous_term = index, term
            held += 1
        if held < len(entries):
            if previous < view.commit_index:
                raise LogDiverged(
                    f"the leader of term {message['term']} replaces entry {previous + 1}, "
                    f"but entries up to {view.commit_index} are committed here"
                )
            if not held:
                return GuardVerdict(message=message)
            rest = {"prevLogIdx": previous, "prevLogTerm": previous_term, "entries": entries[held:]}
            return GuardVerdict(message=message | rest)
        return GuardVerdict(message=_heartbeat(message, previous), confirmed_index=previous)

    def _skip_compacted(self, message: Message, view: LogView) -> GuardVerdict:
        """Handle an `append_entries` whose previous entry has been replaced by this node's snapshot."""
        entries = message["entries"]
        for count, (_command, index, term) in enumerate(entries, start=1):
            if view.term_at(index) is not None:
                rest = {"prevLogIdx": index, "prevLogTerm": term, "entries": entries[count:]}
                return self.append(message | rest, view)
        return GuardVerdict(message=_heartbeat(message, view.commit_index), confirmed_index=view.commit_index)

    def counts_acknowledgement(self, message: Message, sender_term: int, view: LogView) -> bool:
        """Whether an acknowledgement (`next_node_idx`) refers to this leader's current log."""
        return sender_term == view.term and message["next_node_idx"] <= view.last_index + 1

    def counts_vote(self, message: Message, voter: str) -> bool:
        """Whether a `response_vote` is the first of that voter in that term."""
        term = message["term"]
        if term != self._election:
            if term < self._election:
                return False
            self._election = term
            self._voters = set()
        if voter in self._voters:
            return False
        self._voters.add(voter)
        return True


def _heartbeat(message: Message, commit_index_max: int) -> Message:
    """Reduce an `append_entries` to a heartbeat, which pysyncobj neither answers nor lets change the log."""
    commit_index = min(message["commit_index"], commit_index_max)
    return {"type": "append_entries", "term": message["term"], "commit_index": commit_index}


def _first_in_doubt(index: int, view: LogView) -> int:
    """The first uncommitted index in the run of entries that have the same term as the entry at `index`."""
    term = view.term_at(index)
    while index - 1 > view.commit_index and view.term_at(index - 1) == term:
        index -= 1
    return index
