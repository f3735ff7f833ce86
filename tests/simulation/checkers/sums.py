"""Money is conserved: at rest, the total across all banks equals the initial total.

A restore may lose the remaining steps of a committed saga. Operators are notified of that, and correct it.
"""

from typing import TYPE_CHECKING

from tests.simulation.checkers.base import Checker

if TYPE_CHECKING:
    from tests.simulation.bank import Bank
    from tests.simulation.world import World


class Sums(Checker):
    name = "sums"

    def __init__(self) -> None:
        super().__init__()
        self._may_be_overdrawn = False

    def starts(self, world: World) -> None:
        self._may_be_overdrawn = world.plan.sagas  # an undo takes back what it has given, whatever is there

    def bank_changed(self, bank: Bank) -> None:
        for account, balance in bank.tables["balances"].items():
            if balance < 0 and not self._may_be_overdrawn:
                self.complain(f"{account} of {bank.name} has {balance}")

    def at_rest(self, world: World) -> None:
        total = sum(sum(store.disk["balances"].values()) for store in world.stores.values())
        ledgers = [node.ledger for node in world.nodes.values()]
        for store in world.stores.values():
            for key, effects in store.disk["effects"].items():
                if any(txn is not None and txn.incomplete for txn in [ledger.get(key.gid) for ledger in ledgers]):
                    total -= sum(effect.amount for effect in effects)
        if total != world.money:
            self.complain(f"there were {world.money}, and there are {total}")
