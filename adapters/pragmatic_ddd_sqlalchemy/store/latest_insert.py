"""A note of the latest row that this process has inserted into a table."""

import time

import attrs


@attrs.frozen
class LatestInsert:
    """Lets the pytest plugin report a row that a test stored before it created its tester.

    Attributes:
        message_id: The id of the row's message. Its transaction may have been rolled back.
        at: The value of ``time.perf_counter()``.
    """

    message_id: str
    at: float = attrs.field(factory=time.perf_counter)
