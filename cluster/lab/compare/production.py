"""Runs Outlast itself in the simulation: three nodes with their Raft log, and a participant server for each bank.

The nodes, the servers and the clients are production code. Only the bank is simulated, as for every other protocol.
"""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from outlast.coordinator.client import Branch as Wanted
from outlast.coordinator.client import Client, Saga
from outlast.coordinator.client.errors import ClientError
from outlast.coordinator.config import NodeConfig
from outlast.coordinator.ledger.commands import decode_command
from outlast.coordinator.node import Node
from outlast.coordinator.protocol.entries import Decided, Progressed
from outlast.coordinator.protocol.messages import (
    Answer,
    Commit,
    Do,
    Done,
    Gid,
    Pending,
    Prepare,
    Prepared,
    Refused,
    StepRequest,
)
from outlast.coordinator.reading.json_text import json_value
from outlast.coordinator.restore.reused_name import NameCheck
from outlast.participants.manager import BranchId, Envelope, InDoubt
from outlast.participants.rules import branch as branch_rules
from outlast.participants.rules import step as step_rules
from outlast.participants.rules.branch import BranchRecord, Horizon, Work
from outlast.participants.rules.step import Sagas, StepRecord, StepWork
from outlast.participants.server import Participant
from outlast.participants.settings import ServerSettings

from ...replication.raft.raft_log import RaftLog
from ...replication.storage.journal import JournalSettings
from ...replication.storage.segments import SegmentSettings
from ..virtual.cluster import PARTICIPANT_PORT
from ..virtual.writer_loop import VirtualWriterLoop
from .bank import Bank
from .faults import Moment
from .simulation import CLIENT, NODES, Simulation
from .transfers import BANKS, Part, Transfer

_JOURNAL: Final = JournalSettings(segments=SegmentSettings(segment_bytes=2**20, preallocate_bytes=0))


class Outlast:
    """The `Run` for Outlast's own protocols.

    protocol: the protocol's name in the API.
    reserves: whether the branches make TCC reservations.
    """

    def __init__(self, sim: Simulation, *, protocol: str = "2pc", reserves: bool = False) -> None:
        self.sim = sim
        self.protocol = protocol
        self.reserves = reserves
        self.nodes: dict[str, Node] = {}
        self.numbers: dict[str, int] = {}
        """The transfer number of each gid."""
        self.peers = sim.peers_of(NODES)
        self._leader = NODES[0]
        """The most recent leader."""
        self._client: Client

    async def open(self) -> None:
        """Starts the processes that must be running before the first transfer."""
        for name in NODES:
            self.sim.begin(name, self._run_node(name))
        for name in BANKS:
            self.sim.begin(name, self._run_bank(name))
        await self.sim.on(CLIENT, self._register())

    async def _register(self) -> None:
        self._client = Client([peer.url for peer in self.peers], rng=self.sim.stream("client"))
        await self._client.__aenter__()
        for name in BANKS:
            url = f"http://{self.sim.machines[name].address}:{PARTICIPANT_PORT}"
            await self._client.register(name, url, batch=True)

    def back(self, machine: str) -> None:
        """Restarts this machine's dead process from its disk."""
        self.sim.begin(machine, self._run_bank(machine) if machine in BANKS else self._run_node(machine))

    def coordinator(self) -> str:
        """The machine that currently coordinates."""
        leading = [
            (node.log.leadership().term, name) for name, node in self.nodes.items() if node.log.leadership().is_leader
        ]
        if leading:
            self._leader = max(leading)[1]
        return self._leader

    def called(self, machine: str) -> str:
        """The display name of the process on this machine."""
        return machine

    def begin(self, transfer: Transfer) -> None:
        """Submits a client's transfer."""
        self.sim.on(CLIENT, self._submit(transfer))

    async def _submit(self, transfer: Transfer) -> None:
        payloads = {
            part.bank: {"transfer": transfer.number, "account": part.account, "amount": part.amount}
            for part in transfer.parts
        }
        saga = Saga()
        for bank, payload in payloads.items():
            saga.step(bank, payload)
        wanted = saga if self.protocol == "saga" else [Wanted(bank, payload) for bank, payload in payloads.items()]
        try:
            txn = await self._client.submit(wanted, key=f"transfer-{transfer.number}")
        except ClientError as error:
            self.sim.say(transfer.number, f"the client gives up: {error}")
            return
        if txn.decision is not None:
            self.sim.answer(transfer.number, committed=txn.committed)

    # What runs on the machines.

    async def _run_node(self, name: str) -> None:
        sim = self.sim
        machine, disk = sim.machines[name], sim.disks[name]

        config = NodeConfig(cluster="bank", node=name, data=Path("/nowhere"), nodes=self.peers, secret="s" * 16)
        log = sim.raft_log(
            name,
            NODES,
            disk,
            lambda: VirtualWriterLoop(sim.loop, lambda: disk.rng.uniform(*disk.sync_s)),
            _JOURNAL,
            log_type=_WatchedLog,
            understands=config.compatibility.announced,
        )
        log.outlast = self
        node = self.nodes[name] = _Node(config, log, machine, rng=sim.stream(f"{name} {machine.lives}"))
        await node.start()

    async def _run_bank(self, name: str) -> None:
        sim = self.sim
        machine = sim.machines[name]
        settings = ServerSettings(coordinators=tuple(peer.url for peer in self.peers))
        manager = BankManager(self, sim.banks[name])
        participant = Participant(manager, settings, rng=sim.stream(f"{name} {machine.lives}"))
        await participant.start(machine.address, PARTICIPANT_PORT)


class _NoNameCheck(NameCheck):
    """Omits the query that a leader sends once to each participant, which would count as a cost of one transaction."""

    async def require_unused(self, names: Iterable[str]) -> None:
        """Do nothing: the banks are new in every run."""


class _Node(Node):
    _name_check_type = _NoNameCheck


class _WatchedLog(RaftLog):
    """Notifies the simulation at the moment when only the leader knows that all participants have voted yes."""

    outlast: Outlast

    def propose(self, command: bytes) -> asyncio.Future[object]:
        """Append a command to the log."""
        sim = self.outlast.sim
        for entry in decode_command(command)[1]:
            number = self.outlast.numbers.get(getattr(entry, "gid", ""))
            if number != sim.victim:
                continue
            sim.say(number, f"{self.node} asks the other nodes to log: {_entry(entry)}")
            sim.show(number, f"{self.node} logs: {_entry(entry)}", self.node)
            done = sum(bank.is_held(number) for bank in sim.banks.values())
            # A saga has no votes: half of it is done.
            is_moment = isinstance(entry, Decided) or (isinstance(entry, Progressed) and done == len(BANKS) - 1)
            if is_moment and sim.reached(Moment.ALL_VOTED, number, self.node):
                break
        return super().propose(command)


def _entry(entry: object) -> str:
    decision = getattr(entry, "decision", None)
    return type(entry).__name__.lower() + ("" if decision is None else f" ({decision.value})")


class BankManager:
    """The bank as a `ResourceManager` that also supports sagas. It follows the rules in `participants.rules`."""

    batches_at_once = 1
    batch_limit = 64

    def __init__(self, outlast: Outlast, bank: Bank) -> None:
        self._outlast = outlast
        self._sim = outlast.sim
        self._bank = bank
        self._store = bank.store

    async def open(self) -> Sequence[InDoubt]:
        """The branches that are in doubt when the participant starts."""
        return await self.in_doubt()

    async def in_doubt(self) -> Sequence[InDoubt]:
        """The branches that are prepared and not decided."""
        records = self._store.tables["records"]
        return [
            InDoubt(gid=key.gid, branch=key.branch, prepared_at=0.0)
            for key, record in records.items()
            if isinstance(record, BranchRecord) and record.state is branch_rules.State.PREPARED
        ]

    async def close(self) -> None:
        """Do nothing: everything is in memory."""

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Do nothing: this bank never prunes its records."""

    async def handle(self, batch: Sequence[Envelope]) -> Sequence[Answer]:
        """Answer a batch of messages."""
        answers = []
        for envelope in batch:
            number = self._number(envelope)
            is_told = number is not None and self._is_told(envelope, number)
            if number is not None and is_told and self._sim.reached(Moment.FIRST_TOLD, number, self._bank.name):
                await self._sim.loop.create_future()  # this process has died
            answer = self._answer(envelope, number)
            answers.append(answer)
            if number == self._sim.victim:
                heard, said = type(envelope.message).__name__.lower(), type(answer).__name__.lower()
                self._sim.say(number, f"{self._bank.name} receives {heard}, and answers {said}")
                self._sim.show(number, heard, self._outlast.coordinator(), self._bank.name)
                self._sim.show(number, said, self._bank.name, self._outlast.coordinator())
        await self._store.forced()
        return answers

    def _number(self, envelope: Envelope) -> int | None:
        message = envelope.message
        if isinstance(message, Prepare | Do):
            self._outlast.numbers[message.gid] = json_value(message.payload)["transfer"]
        return self._outlast.numbers.get(message.gid)

    def _is_told(self, envelope: Envelope, number: int) -> bool:
        """Whether this message reveals that all have voted yes or, in a saga, that another step is done."""
        if isinstance(envelope.message, Commit):
            return True
        return isinstance(envelope.message, Do) and any(bank.is_held(number) for bank in self._sim.banks.values())

    def _answer(self, envelope: Envelope, number: int | None) -> Answer:
        message, stamp = envelope
        key = envelope.id
        parsed = Gid.parse(message.gid)
        assert parsed is not None
        horizon = branch_rules.observe(
            self._store.tables["horizons"].get(parsed.cluster, Horizon()), message.gid, stamp
        )
        self._store.put("horizons", parsed.cluster, horizon)
        if isinstance(message, StepRequest):
            return self._step(envelope, horizon, number)
        step = branch_rules.receive(self._store.tables["records"].get(key, BranchRecord()), horizon, message, stamp)
        match step.work:
            case Work.RUN:
                assert isinstance(message, Prepare)
                assert number is not None
                why = self._bank.hold(number, self._part(message.payload), reserves=self._outlast.reserves)
                refused = Refused(gid=key.gid, branch=key.branch, reason=why or "", retryable=why == "locked")
                vote = Prepared(gid=key.gid, branch=key.branch) if why is None else refused
                step = branch_rules.finish(step.branch, vote)
            case Work.APPLY | Work.UNDO:
                assert number is not None
                self._bank.end(number, commit=isinstance(message, Commit))
            case _:
                pass
        self._store.put("records", key, step.branch)
        assert step.answer is not None, "one branch is never handled twice at once"
        return step.answer

    def _step(self, envelope: Envelope, horizon: Horizon, number: int | None) -> Answer:
        message, stamp = envelope
        assert isinstance(message, StepRequest)
        key: BranchId = envelope.id
        before = self._store.tables["records"].get(key, StepRecord())
        reaction = step_rules.receive(before, horizon, Sagas(), message, stamp)
        if reaction.work is StepWork.RUN:
            assert number is not None
            why = self._bank.do(number, self._part(reaction.record.payload or b""))
            refused = Refused(gid=key.gid, branch=key.branch, reason=why or "", retryable=why == "locked")
            reaction = step_rules.finish(
                before, message, Done(gid=key.gid, branch=key.branch) if why is None else refused
            )
        elif reaction.work is StepWork.UNDO:
            assert number is not None
            self._bank.undo(number, self._part(step_rules.to_undo(before, message)[0]))
        self._store.put("records", key, reaction.record)
        return reaction.answer or Pending(gid=key.gid, branch=key.branch)

    def _part(self, payload: bytes) -> Part:
        asked_for = json_value(payload)
        return Part(self._bank.name, asked_for["account"], asked_for["amount"])
