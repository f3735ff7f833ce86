"""Selects the cases that apply to a participant, runs them, and cleans up afterwards."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from typing import Final, NamedTuple

from . import common, orders, restarts, sagas, two_phase
from .caller import NodeCaller
from .model import SAGAS, TWO_PHASE, Protocol
from .player import Player
from .report import Finding, Report, named
from .rules import Broken, CannotCheck, Rule, Skipped
from .stand_in_node import StandInNode
from .target import Target

Progress = Callable[[int, int, str], None]
"""Called before each case, with its number, the number of cases, and the stage that it belongs to."""


_LARGE_GIDS: Final = "large gids"


class Case(NamedTuple):
    """One test of the participant.

    needs: rules that the case relies on. If one is broken, the case would blame the wrong rule, so it is skipped.
    order: the case's calls, if it is one of `orders.orders`.
    uses: other protocols whose basic rules the case relies on.
    """

    stage: str
    title: str
    protocol: Protocol
    rules: tuple[Rule, ...]
    play: Callable[[], Awaitable[None]]
    needs: tuple[Rule, ...] = ()
    order: tuple[str, ...] = ()
    uses: tuple[Protocol, ...] = ()


async def check(target: Target, *, stop: asyncio.Event | None = None, progress: Progress | None = None) -> Report:
    """Check a participant. Setting `stop` interrupts the check, which still rolls back its unfinished work."""
    async with NodeCaller(token=target.token, ca=target.ca, counts_connections=True) as caller:
        run = _Run(Player(target, caller), progress)
        playing = asyncio.create_task(run.play())
        stopping = asyncio.create_task((stop or asyncio.Event()).wait())
        try:
            await asyncio.wait({playing, stopping}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            run.report.interrupted = playing.cancel()
            stopping.cancel()
            await asyncio.wait({playing, stopping})
            if run.has_begun:
                run.report.left_prepared = await run.player.sweep()
        if not playing.cancelled():
            try:
                playing.result()
            except CannotCheck as error:
                run.report.error = str(error)
        return run.report


class _Run:
    """The state of one check."""

    def __init__(self, player: Player, progress: Progress | None) -> None:
        self.player, self._progress = player, progress
        self.report = Report(player.target.url, player.cluster, sees_data=player.target.look is not None)
        self.has_begun = False
        self._broken_orders: list[tuple[str, ...]] = []
        self._failed: dict[Protocol, set[Rule]] = {TWO_PHASE: set(), SAGAS: set()}

    async def play(self) -> None:
        """Play all cases. Raises `CannotCheck`."""
        player, target = self.player, self.player.target
        async with AsyncExitStack() as stack:
            node = None
            if target.node_port is not None:
                stand_in = StandInNode(player.cluster, target.node_port, target.node_token)
                node = await stack.enter_async_context(stand_in.serving())
            await player.connect()
            self.has_begun = True
            await player.sweep()  # a check that was killed may have left a branch that holds locks
            if target.look is None:
                self._skip("effects on the data, such as a double refund: use --look to give a command that shows them")
            for protocol in (TWO_PHASE, SAGAS):
                await self._first_run(protocol, node)
            if not player.accepted and not self.report.findings:
                reasons = "; ".join(why for why, rules in self.report.unchecked.items() if rules)
                raise CannotCheck(f"no protocol could be checked. Skipped: {reasons}. Check the URL and --payload")
            cases = sorted(
                (case for protocol in player.accepted for case in _cases(player, protocol, node)),
                # Clusters come first, because all later cases raise the epoch and the floor. Large gids come last,
                # because the epoch cannot be lowered again.
                key=lambda case: (Rule.CLUSTERS not in case.rules, case.stage.endswith(_LARGE_GIDS)),
            )
            await self._play_all(cases)

    async def _play_all(self, cases: list[Case]) -> None:
        first_runs = self.report.cases
        for index, case in enumerate(cases):
            if self._progress is not None:
                self._progress(first_runs + index + 1, first_runs + len(cases), case.stage)
            try:
                await self._play(case)
            except CannotCheck, asyncio.CancelledError:
                self._skip("the check did not finish", *(rule for each in cases[index:] for rule in each.rules))
                raise

    async def _first_run(self, protocol: Protocol, node: StandInNode | None) -> None:
        play = partial(common.first_run, self.player, protocol)
        case = Case(protocol.name, f"a plain {' and '.join(protocol.success)}", protocol, (), play)
        why = await self._play(case)
        if why is None and protocol not in self.player.accepted and Rule.CLUSTERS in self._failed[protocol]:
            why = await self._play(case)  # again, in an epoch that the participant accepts
        if protocol not in self.player.accepted:
            rules = {rule for each in _cases(self.player, protocol, node) for rule in each.rules}
            self.report.unchecked.pop(why or "", None)
            self._skip(f"{protocol.name}, because {why or f'{case.title} fails'}", *rules)

    async def _play(self, case: Case) -> str | None:
        """Play one case and record its result. Returns the reason if it was skipped."""
        player, report = self.player, self.report
        if any(orders.contains(case.order, broken) for broken in self._broken_orders):
            return "a part of this order has already failed"
        player.transcript, player.last = [], None
        try:
            if Rule.CLUSTERS in report.broken and not player.target.keep_going:
                raise Skipped(
                    f"fix {named({Rule.CLUSTERS})} first, or pass --keep-going: these cases would overwrite the epoch, "
                    "the floor and the open sagas of every cluster that uses this participant"
                )
            missing = self._failed[case.protocol].intersection(case.needs)
            for other in case.uses:
                missing |= self._failed[other].intersection(orders.rules_of_orders(other))
            if missing:
                raise Skipped(f"fix {named(missing)} first")
            await case.play()
            await player.finish_case()
            report.passed.update(case.rules)
        except Skipped as skipped:
            self._skip(str(skipped), *case.rules)
            await player.finish_case()
            return str(skipped)
        except Broken as broken:
            await self._record(case, broken)
        report.cases += 1
        return None

    async def _record(self, case: Case, broken: Broken) -> None:
        player = self.player
        finding = Finding(broken.rule, case.title, tuple(player.transcript), broken.expected)
        was_refused = player.last is not None and player.last.word == "refused"
        if left := await player.sweep():
            self.report.findings.append(finding)
            raise CannotCheck(f"the participant does not abort {left[0]}, whose locks would fail all later cases")
        if was_refused and case.protocol in player.accepted:
            await common.require_accepted(player, case.protocol)
        self.report.findings.append(finding)
        if case.order or broken.rule is not Rule.RESPONSES:  # one invalid response elsewhere affects no other case
            self._failed[case.protocol].add(broken.rule)
        if case.order:
            self._broken_orders.append(case.order)

    def _skip(self, why: str, *rules: Rule) -> None:
        self.report.unchecked.setdefault(why, set()).update(rules)


def _cases(player: Player, protocol: Protocol, node: StandInNode | None) -> Iterator[Case]:
    """The cases for one protocol, in the order in which they are played."""
    basics, work, accepted = orders.rules_of_orders(protocol), protocol.work, player.accepted.get(protocol, "")

    def case(stage: str, title: str, rule: Rule, play: Callable[[], Awaitable[None]], *needs: Rule) -> Case:
        return Case(f"{protocol.name}: {stage}", title, protocol, (rule,), play, (*basics, *needs))

    def shared(play: Callable[[Player, Protocol], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
        return partial(play, player, protocol)

    yield case("clusters", f"a {work} from a second cluster", Rule.CLUSTERS, shared(common.two_clusters))
    for order in orders.orders(protocol, accepted):
        play = partial(orders.in_order, player, protocol, order)
        yield Case(f"{protocol.name}: message ordering", ", ".join(order), protocol, basics, play, order=order)
    if protocol is SAGAS or player.reserves:
        # This precedes the overlapping messages, which include such a rollback and would blame the locking.
        rule = Rule.COMPENSATION if protocol is SAGAS else Rule.DECISIONS
        title = f"an {protocol.rollback} after a {work} whose response was lost"
        yield case("lost responses", title, rule, shared(common.lost_response))
    for earlier, pair in orders.overlaps(protocol, accepted):
        title = f"{' and '.join(pair)} at the same time" + (f", after {work}" if earlier else "")
        play = partial(orders.overlapping, player, protocol, earlier, pair)
        yield case("overlapping messages", title, Rule.LOCKING, play)
    yield case("records", f"a {work} for a second branch", Rule.KEYS, shared(common.two_branches))
    yield case("records", f"a {work} after its refusal", Rule.REFUSALS, shared(common.refusal))
    if player.accepted.get(TWO_PHASE) == "prepared":
        title = f"a {work} while another branch is prepared"
        yield case("records", title, Rule.REFUSALS, shared(common.lock_conflict))._replace(uses=(TWO_PHASE,))
    if protocol is SAGAS or player.reserves:
        yield case("records", f"an {protocol.rollback} of lost work", Rule.LOST_RECORDS, shared(common.lost_record))
    yield case("large requests", f"large requests for {protocol.name}", Rule.RESPONSES, shared(common.large_requests))
    yield case("epochs", f"a {work} that a new leader repeats", Rule.IDEMPOTENCE, shared(common.failover))
    yield case("epochs", f"a {work} from a former leader", Rule.STALE_WORK, shared(common.stale_work))
    title = f"{' or '.join(protocol.calls[1:])} from a former leader, or with epoch 0"
    yield case("epochs", title, Rule.STALE_DECISIONS, shared(common.stale_decisions))
    yield case("tokens", f"{protocol.name} without the token", Rule.TOKEN, shared(common.missing_token))
    if protocol is TWO_PHASE:
        play_two = partial(two_phase.two_prepared, player)
        yield case("records", "two branches that are prepared at once", Rule.DECISIONS, play_two, Rule.KEYS)
        yield case("the floor", "prepares around the floor", Rule.FLOOR, partial(two_phase.floor, player))
        play_below = partial(two_phase.below_floor, player)
        yield case("the floor", "decisions below the floor", Rule.BELOW_FLOOR, play_below, Rule.FLOOR)
        yield case("in doubt", "the list of prepared branches", Rule.LISTING, partial(two_phase.listing, player))
        yield case("in doubt", "no decision by the deadline", Rule.PATIENCE, partial(two_phase.past_deadline, player))
        for outcome in ("committed", "aborted"):
            ask = partial(two_phase.in_doubt, player, node, outcome)
            title = f"an in-doubt branch that has {outcome}"
            yield case("in doubt", title, Rule.INQUIRY, ask, Rule.LISTING, Rule.PATIENCE, Rule.INQUIRY)
    else:
        title = "a do and an undo with a null payload, as after a restore"
        yield case("lost payloads", title, Rule.COMPENSATION, partial(sagas.lost_payload, player))
        for kind in ("pivot", "retry"):
            repeat = partial(sagas.repeated_step, player, kind)
            yield case(f"{kind} steps", f"a duplicate of a {kind} step", Rule.IDEMPOTENCE, repeat)
        yield case("retry steps", "a retry step that fails", Rule.RETRY_STEPS, partial(sagas.retry_step, player))
        yield case("open sagas", "a saga that has ended", Rule.ENDED_SAGAS, partial(sagas.ended_saga, player))
        yield case("open sagas", "a saga that is open", Rule.OPEN_SAGAS, partial(sagas.open_saga, player))
        play_new = partial(sagas.new_steps, player)
        yield case("open sagas", "new steps of a saga that is open", Rule.OPEN_SAGAS, play_new, Rule.KEYS)
        restored = partial(sagas.open_saga, player, common.RESTORED_EPOCH)
        title = "a saga that is open after a restore, when the numbers in open_sagas exceed 2^53"
        yield case("open sagas", title, Rule.OPEN_SAGAS, restored, Rule.OPEN_SAGAS)
    needs = (Rule.STALE_WORK, Rule.FLOOR, Rule.OPEN_SAGAS, Rule.ENDED_SAGAS)
    restart = partial(restarts.restart, player, protocol, node)
    yield case("a restart", f"a restart after a {work}", Rule.DURABILITY, restart, *needs)
    title = f"a {work} after a restore, when the gid's numeric value exceeds 2^53"
    yield case(_LARGE_GIDS, title, Rule.KEYS, shared(common.restored_gids), Rule.KEYS)
