"""Recovery: the effects of a disturbance end soon after it.

Within a time limit, throughput returns to its previous level, and no branch from the disturbance is still in doubt.
"""

from typing import TYPE_CHECKING

from tests.simulation.checkers.base import Checker

if TYPE_CHECKING:
    from tests.simulation.world import World

BACK_WITHIN_S = 15.0
SHARE, SHARE_OVERLOADED = 0.8, 0.6
"""So much of what was served before is enough; where more come than can be served, that varies by itself."""

PREPARED_AT_MOST_S = 10.0


class Comeback(Checker):
    name = "comeback"

    def __init__(self) -> None:
        super().__init__()
        self._served: list[float] = []
        self._judged = False

    def served(self) -> None:
        self._served.append(self.now_s)

    def _between(self, from_s: float, to_s: float) -> int:
        return sum(from_s < at_s <= to_s for at_s in self._served)

    def look(self, world: World) -> None:
        strain = world.plan.strain
        if strain is None:
            return
        hurt_s, back_s = (world.injector.start_s + at_s for at_s in (strain.hurt_s, strain.calm_s + BACK_WITHIN_S))
        if self.now_s < back_s:
            return
        for name, store in world.stores.items():
            for key, prepared_s in store.disk["since"].items():
                if self.now_s - prepared_s > PREPARED_AT_MOST_S:
                    self.complain(f"{key.gid} is prepared at {name} since {prepared_s:.3f}")
        for_s = strain.measured_s
        if not self._judged and self.now_s >= back_s + for_s:
            self._judged = True
            share = SHARE_OVERLOADED if strain.overloaded else SHARE
            before, after = self._between(hurt_s - for_s, hurt_s), self._between(back_s, back_s + for_s)
            if not before or after < share * before:
                self.complain(
                    f"{before} customers were served in {for_s:.0f} s before the disturbance, and {after} in as "
                    f"many, {BACK_WITHIN_S:.0f} s after it"
                )
