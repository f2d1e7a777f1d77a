"""The clock of deliveries, timers and sagas.

Production uses the database's time, so that all processes agree. It is read together with other
data, so a clock maps that reading instead of providing one. The pytest plugin passes its own.
"""

import datetime as dt
from collections.abc import Callable

type Clock = Callable[[dt.datetime], dt.datetime]


def database_clock(database_time: dt.datetime) -> dt.datetime:
    """Use the database's time as it is."""
    return database_time
