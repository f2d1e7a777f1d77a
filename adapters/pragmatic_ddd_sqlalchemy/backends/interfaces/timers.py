"""How a database's timers are set and polled."""

import attrs


@attrs.frozen(kw_only=True)
class TimerSql:
    """The parts of the timer statements that differ between databases.

    Attributes:
        current_schema: The expression for the schema in which a session finds the table.
        polls_in_autocommit: Whether a poll runs without a transaction. This saves round trips, but
            must be off if ``DeliveryTransactions.single`` may begin a write transaction instead.
    """

    current_schema: str
    polls_in_autocommit: bool = False
