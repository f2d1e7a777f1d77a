"""Random sequences of events, pauses, restores, rebalances, kills and faults of the broker."""

import random
from collections.abc import Collection

import attrs

from tests.adapters.app.runtime.positions.generated.model import AGGREGATES

_KINDS = ("order", "order", "ignored", "payment")
_EPISODES = {"pause": 6, "fault": 3, "rebalance": 1, "kill": 1}
_FAULTS = {
    "restore": 3,
    "expire": 4,
    "lose_tail": 3,
    "recreate": 1,
    "delete_group": 1,
    "move_group": 2,
}
# How many unread batches expire. With -1, the last batch that was read remains.
_UNREAD = (-1, 0, 0, 1, 100)


@attrs.frozen
class StoryGenerator:
    """Each step is the name of one of the driver's methods, followed by its arguments.

    Attributes:
        without: The episodes and faults to leave out.
        only_in_pause: The faults that the broker rejects while a worker runs.
    """

    chance: random.Random
    without: Collection[str]
    only_in_pause: Collection[str]

    def story(self, episodes):
        """In each episode, something happens to the consumer, which then has to catch up."""
        steps = [("start",), ("catch_up",), ("back_up",), self._publish(), ("catch_up",)]
        for _ in range(episodes):
            steps += self._sometimes(("purge",))
            steps += self._sometimes(("back_up",), 0.2)
            steps += [*self._episode(self._one_of(_EPISODES)), ("catch_up",)]
        return steps

    def _episode(self, name):
        if name == "pause":
            return self._pause()
        if name == "fault":
            return [self._fault(self.only_in_pause), *self._sometimes(self._publish())]
        if name == "rebalance":
            joins = [self._publish(), ("start",), self._publish(), ("catch_up",)]
            leaves = [self._publish(), ("leave",), self._publish()]
            return [*joins, *self._episode("fault"), ("catch_up",), *leaves]
        return [("stop",), ("kill", self._messages([12]), self._messages([12])), ("start",)]

    def _pause(self):
        steps = self._sometimes(("ignore", self._messages(kinds=["ignored"])))
        steps += [("stop",), *self._sometimes(("back_up",), 0.2)]
        for _ in range(self.chance.choice((1, 1, 2))):
            steps += [*self._sometimes(self._publish(), 0.7), self._fault()]
        return [*steps, *self._sometimes(self._publish()), ("start",)]

    def _fault(self, excluded=()):
        name = self._one_of(_FAULTS, excluded)
        if name == "expire":
            return name, [self.chance.choice(_UNREAD) for _ in AGGREGATES]
        if name == "lose_tail":
            return name, self.chance.choice((1, 1, 2, 3))
        if name == "move_group":
            return name, self.chance.choice(("beginning", "end"))
        return (name,)

    def _publish(self):
        return "publish", self._messages()

    def _messages(self, counts=(1, 3, 12), kinds=_KINDS):
        count = self.chance.choice(counts)
        aggregates = "".join(AGGREGATES)
        return [(self.chance.choice(kinds), self.chance.choice(aggregates)) for _ in range(count)]

    def _one_of(self, weights, excluded=()):
        names = [name for name in weights if name not in {*self.without, *excluded}]
        return self.chance.choices(names, [weights[name] for name in names])[0]

    def _sometimes(self, step, probability=0.5):
        return [step] if self.chance.random() < probability else []
