"""Decides under which names the registered services receive each topic.

A renamed service is registered under two names with one URL, and must get each event under only one of them. That is
the first name that subscribes to the topic. Choosing any other name would let new events overtake those that still wait
under the first, because the relay orders events separately for each name.

For the same reason, a topic that only the newer name subscribes to is not ordered with the other topics. The relay
cannot send it to the older name, which a node may refuse, so it asks the operator to subscribe that name.
"""

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from outlast.coordinator.client import Participant

_log = logging.getLogger(__name__)


class Subscribers:
    """Reads the cluster's list of participants, and reports each problem in it once."""

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def by_topic(self, participants: Sequence[Participant]) -> Mapping[str, Collection[str]]:
        """The names that receive each topic. participants: in the order of their first registration."""
        names: defaultdict[str, dict[str, str]] = defaultdict(dict)
        for participant in participants:
            for topic in participant.topics:
                names[topic].setdefault(participant.url, participant.name)
        problems = set(_unordered(participants, names))
        for problem in sorted(problems - self._reported):
            _log.warning("%s", problem)
        self._reported = problems
        return {topic: by_url.values() for topic, by_url in names.items()}


def _unordered(participants: Sequence[Participant], names: Mapping[str, Mapping[str, str]]) -> Iterator[str]:
    """Describes each service whose topics are divided between its names. names: the name for each topic and URL."""
    for each in participants:
        receivers = {names[topic][each.url] for topic in each.topics}
        if len(receivers) > 1:
            first = next(other for other in participants if other.name in receivers)
            missing = " ".join(f"--topic {topic}" for topic in each.topics if topic not in first.topics)
            yield (
                f"events with the same key can reach {each.name} out of order, because it gets some of its topics "
                f"under the older name {first.name}, which has the same URL. Subscribe that name to all of them: "
                f"outlast participants register {first.name} {first.url} {'--batch ' if first.batch else ''}{missing}"
            )
