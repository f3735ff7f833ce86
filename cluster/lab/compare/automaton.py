"""The framework in which the compared commit protocols are written: roles that take an event and return effects.

A protocol is a module with a few roles (coordinator, participant, acceptor) and a function `processes`, which creates
all processes of one transaction from the names of its participants. A role is a frozen dataclass: its fields are the
state, and its method `step` is the transition function. `step` is pure and total: it handles every event in every
state, because messages can be delayed, duplicated or lost.

    role, effects = role.step(event)

The code that runs the roles (a *runner*) must:

1. Perform the effects in order. Effects after a `Force` wait until the record is durable.
2. Answer each `PrepareBranch` with one `Prepared`, after making the branch and its locks durable in one forced write.
3. Deliver a message that a process sends to itself immediately and in order, without using the network.
4. On a crash, discard the process's role, timer and pending effects. On restart, begin again with the role that
   `processes` created, and with `Restarted` as the first event. This applies to every transaction that had begun
   before the crash, even if the disk has no record of it.
5. Start a transaction with `Begin` at its first participant, where Gray and Lamport place the client. That participant
   prepares before the others are asked, so its forced write precedes theirs.

To write another protocol, answer these questions in order:

- Which messages does it need besides `Prepare`, `Vote` and `Decision`? Make each a frozen dataclass.
- Which facts must each role remember after a crash? Each is a `Record`, whose `Force` precedes the message that relies
  on it. A prepared branch needs no record, because `Restarted` reports it.
- What does each role wait for, and what does it do on a timeout? Each role has one timer.
- How does each role answer an unexpected message? Repeating its previous answer, or ignoring the message, is always
  possible.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, Self

type Name = str
"""The name of a process. A transaction has one role in each of its processes."""


@dataclass(frozen=True, slots=True)
class Message:
    """A message between processes. A protocol adds its own message types to the three below."""

    def __str__(self) -> str:
        """The name that a trace shows: `PreCommit` becomes "pre-commit"."""
        return re.sub(r"(?<=[a-z])(?=[A-Z])", "-", type(self).__name__).lower()


@dataclass(frozen=True, slots=True)
class Prepare(Message):
    """Asks a participant for its vote."""


@dataclass(frozen=True, slots=True)
class Vote(Message):
    """The vote of a participant."""

    yes: bool

    def __str__(self) -> str:
        return "yes" if self.yes else "no"


@dataclass(frozen=True, slots=True)
class Decision(Message):
    """The outcome of the transaction, sent by a process that knows it."""

    commit: bool

    def __str__(self) -> str:
        return "commit" if self.commit else "abort"


@dataclass(frozen=True, slots=True)
class Record:
    """A log record, which a process finds on its disk after a crash. Each protocol defines its own."""


class BranchPhase(Enum):
    """The state of the transaction's branch in a participant's database."""

    NOTHING = "nothing"
    """Not prepared: the participant was never asked, refused, or crashed before it had prepared."""
    PREPARED = "prepared"
    """The effects survive a crash and can still be rolled back. Locks are held."""
    COMMITTED = "committed"
    ABORTED = "aborted"


# ------------------------------------------------------------------------------------------------ events


@dataclass(frozen=True, slots=True)
class Begin:
    """The client has done its work, and asks this participant to commit. The client may retry."""


@dataclass(frozen=True, slots=True)
class Received:
    """A message has arrived."""

    sender: Name
    message: Message


@dataclass(frozen=True, slots=True)
class Prepared:
    """The result of `PrepareBranch`. If `yes`, the branch is prepared and durable; otherwise it has rolled back."""

    yes: bool


@dataclass(frozen=True, slots=True)
class TimedOut:
    """The timer that `SetTimer` started has expired."""


@dataclass(frozen=True, slots=True)
class Restarted:
    """The process has restarted after a crash.

    log: the records that it has forced, oldest first. The last record of each type is enough.
    """

    log: tuple[Record, ...] = ()
    branch: BranchPhase = BranchPhase.NOTHING


type Event = Begin | Received | Prepared | TimedOut | Restarted

# ------------------------------------------------------------------------------------------------ effects


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message, which may be lost, delayed or duplicated."""

    to: Name
    message: Message


@dataclass(frozen=True, slots=True)
class Force:
    """Write `record` to the log. Later effects wait until it is durable."""

    record: Record


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Set the role's only timer, replacing any earlier timeout.

    rounds: the duration. One round is the longest time that a request and its response take, including the work and the
        forced write in between. The runner defines its length in milliseconds.
    """

    rounds: int


@dataclass(frozen=True, slots=True)
class PrepareBranch:
    """Do the work of the local branch and prepare it, which takes its locks. `Prepared` reports the result."""


@dataclass(frozen=True, slots=True)
class CommitBranch:
    """Commit the prepared branch, which releases its locks.

    The commit is not synced. After a crash the branch may be prepared again, and the participant must ask for the
    decision.
    """


@dataclass(frozen=True, slots=True)
class AbortBranch:
    """Abort the prepared branch, which releases its locks. Like a commit, the abort is not synced."""


@dataclass(frozen=True, slots=True)
class TellClient:
    """Report the outcome to the client, which may receive it more than once."""

    committed: bool


type Effect = Send | Force | SetTimer | PrepareBranch | CommitBranch | AbortBranch | TellClient
type Effects = Sequence[Effect]

# ------------------------------------------------------------------------------------------------ roles


class Role(Protocol):
    """One process's part in one transaction. The fields are its state."""

    def step(self, event: Event) -> tuple[Self, Effects]:
        """Returns the state after `event`, and the effects to perform."""
        ...


type Processes = Mapping[Name, Role]
"""The initial roles of all processes in one transaction, starting with the first participant."""


def tell(names: Sequence[Name], message: Message) -> list[Effect]:
    """Returns the effects that send the same message to each of `names`."""
    return [Send(name, message) for name in names]
