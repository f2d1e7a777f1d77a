"""Random sequences of commits, deploys, pauses and faults of the broker."""

import itertools
import random

import attrs

_AGGREGATES = "abc"
_KINDS = ("event", "event", "other event", "job")
_STEPS = 9
_WEIGHTS = {
    "commit": 6,
    "work": 3,
    "lose": 2,
    "rewind": 2,
    "resend": 2,
    "pause": 2,
    "deploy": 1,
}
_PAUSE_DAYS = (1, 8, 40)


@attrs.frozen
class Story:
    """Each step is the name of one of the driver's methods, followed by its arguments.

    Attributes:
        shares_topic: Whether the service also consumes its own topic, for another service's events.
    """

    shares_topic: bool
    steps: list[tuple]


def a_story(seed):
    chance = random.Random(seed)
    numbers = itertools.count(1)

    def some_messages():
        count = chance.choice((1, 3, 12))
        return [
            (chance.choice(_KINDS), f"{chance.choice(_AGGREGATES)}{next(numbers)}")
            for _ in range(count)
        ]

    def step(name):
        if name == "commit":
            return name, some_messages(), chance.choice(("write", "relay"))
        if name == "pause":
            return name, chance.choice(_PAUSE_DAYS)
        return (name,)

    names = chance.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=_STEPS)
    steps = [step(name) for name in ("work", "commit", *names, "commit", "work")]
    return Story(shares_topic=chance.random() < 0.7, steps=steps)
