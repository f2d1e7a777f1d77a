"""The job classes. The orders, their events and the journal are those of the durable part."""

from pragmatic_ddd_app import Job
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.verdict import Call


class Numbered(Job, name="neighbours.numbered"):
    """Jobs with the same ``number`` have the same key, and follow each other by ``step``."""

    number: int
    step: int = 0


class SessionJob(Numbered, name="neighbours.session"):
    pass


class SyncJob(Numbered, name="neighbours.sync"):
    pass


class AsyncJob(Numbered, name="neighbours.async"):
    pass


class BadJob(Numbered, name="neighbours.bad"):
    pass


class OtherBadJob(Numbered, name="neighbours.other-bad"):
    """For a variant that needs a subscriber of its own."""


HEALTHY_JOBS = {"session": SessionJob, "sync": SyncJob, "async": AsyncJob}


def call_of(subscriber: str, event: Numbered | shop.Changed) -> Call:
    number = event.number if isinstance(event, Numbered) else int(event.aggregate_id)
    return Call(subscriber, number, event.step)
