"""What only the payload of a job may contain: naive datetimes, and the unset fields of models.

A job's fields are the arguments of a call within one service, and must arrive as they were sent.
An event is a contract with other services, to which a time without a zone is ambiguous. Schemas
describe neither addition, so they stay equal to those in released lock files.
"""

import datetime as dt
from contextvars import ContextVar

from pragmatic_ddd.domain import DomainEvent, Job

# A stored format. No field of a model starts with an underscore, and older releases ignore it.
UNSET = "_unset"

# Set by the serializer, because jobs, events and columns share the cached hooks of nested types.
in_job_payload: ContextVar[bool] = ContextVar("in_job_payload", default=False)


def has_job_payload(event: DomainEvent) -> bool:
    """Return whether to write an event by the rules for jobs."""
    if not isinstance(event, Job):
        return False
    # A redeclared occurred_at has no validator, but is still the message's time and needs a zone.
    occurred_at: object = event.occurred_at
    return not isinstance(occurred_at, dt.datetime) or occurred_at.utcoffset() is not None
