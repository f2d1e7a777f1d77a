"""The conditions under which a seed's command runs."""

import random

import attrs

from tests.model.aggregates.differential.styles import STYLES, Style

# The weight of each size, as (more lines in order a, more orders). The session changes its method
# beyond 50 tracked objects, beyond 200 objects at a savepoint, and beyond 500 keys in a query.
_SIZES = {
    (0, 0): 360,
    (30, 0): 8,
    (60, 0): 12,
    (0, 60): 8,
    (170, 0): 2,
    (220, 0): 2,
    (0, 220): 2,
    (480, 0): 1,
    (520, 0): 1,
    (0, 520): 1,
}
_ENTRY_POINTS = {"execute": 4, "unit_of_work": 2, "handler": 2, "detached": 2, "session": 3}


@attrs.frozen(kw_only=True)
class Scenario:
    seed: int
    style: Style
    is_async: bool
    entry_point: str
    more_lines: int
    more_orders: int
    assigns_ids: bool
    has_rival: bool

    @property
    def is_large(self):
        """Whether the session can hold more than 50 objects."""
        return self.more_lines + self.more_orders > 30


def draw_scenario(seed):
    """Any 32 consecutive seeds have each style, on a sync and on an async engine."""
    generator = random.Random(f"scenario {seed}")
    style = STYLES[seed % len(STYLES)]
    entry_point = draw(generator, _ENTRY_POINTS)
    more_lines, more_orders = draw(generator, _SIZES)
    return Scenario(
        seed=seed,
        style=style,
        is_async=seed // len(STYLES) % 2 == 1,
        entry_point=entry_point,
        more_lines=more_lines,
        more_orders=more_orders,
        assigns_ids=generator.random() < 0.3,
        has_rival=generator.random() < (0.3 if entry_point == "detached" else 0.1),
    )


def draw(generator, weights):
    return generator.choices(list(weights), list(weights.values()))[0]
