"""Compares the subscribers' effects with the business rows that have caused them."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

import sqlalchemy as sa
from sqlalchemy import orm

from tests.acceptance.soak import shop

FAULTS = ("lost", "applied_twice", "overtaken", "unexpected")

# A later payment may race with the reminder and the saga's timeout.
_PROMPT_PAYMENT_SECONDS = shop.PAYMENT_PERIOD.total_seconds() / 4


def compare(applied: Sequence[int], expected: Sequence[int]) -> Counter[str]:
    """Count the faults in the effects on one key. They must be applied in ascending order."""
    first_calls = list(dict.fromkeys(applied))
    faults = Counter(
        lost=len(set(expected) - set(applied)),
        applied_twice=len(applied) - len(first_calls),
        unexpected=len(set(applied) - set(expected)),
    )
    highest = -1
    for number in first_calls:
        faults["overtaken"] += number < highest
        highest = max(highest, number)
    return faults


def count_faults(session: orm.Session) -> dict[str, int]:
    applied = _applied(session)
    faults: Counter[str] = Counter()
    for place, expected in _expected(session, applied):
        faults += compare(applied.pop(place, []), expected)
    for numbers in applied.values():
        faults += compare(numbers, [])
    return {name: faults[name] for name in FAULTS}


def _applied(session: orm.Session) -> dict[tuple[str, str], list[int]]:
    applied = defaultdict(list)
    for effect in session.scalars(sa.select(shop.Effect).order_by(shop.Effect.id)):
        applied[effect.subscriber, effect.key].append(effect.number)
    for line in session.scalars(sa.select(shop.StatementLine).order_by(shop.StatementLine.id)):
        applied["statements", line.key].append(line.number)
    return dict(applied)


def _expected(
    session: orm.Session, applied: dict[tuple[str, str], list[int]]
) -> Iterator[tuple[tuple[str, str], Sequence[int]]]:
    for account in session.scalars(sa.select(shop.Account)):
        for subscriber in ("ledger", "statements"):
            yield (subscriber, account.id), range(1, account.charges + 1)
    # One worker is always running, so no tick may be skipped. The verdict checks their number.
    if minutes := applied.get(("sweeps", "")):
        yield ("sweeps", ""), range(min(minutes), max(minutes) + 1)
    for mail_id in session.scalars(sa.select(shop.Mail.id)):
        yield ("mail", str(mail_id)), [1]
    for order in session.scalars(sa.select(shop.Order)):
        if order.paid_at is None:
            reminders = [1]
            outcomes = [0]
        elif order.paid_at - order.placed_at < _PROMPT_PAYMENT_SECONDS:
            reminders = []
            outcomes = [1]
        else:  # either side may have won the race, but only once
            reminders = applied.get(("reminders", order.id), [])[:1]
            outcomes = applied.get(("checkouts", order.id), [1])[:1]
        yield ("reminders", order.id), reminders
        yield ("checkouts", order.id), outcomes
