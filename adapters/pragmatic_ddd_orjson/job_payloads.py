"""What only the payload of a job may contain: naive datetimes, and the unset fields of models.

A job's fields are the arguments of a call within one service, and must arrive as they were sent.
An event is a contract with other services, to which a time without a zone is ambiguous. Schemas
describe neither addition, so they stay equal to those in released lock files.
"""

from contextvars import ContextVar

# A stored format. No field of a model starts with an underscore.
UNSET = "_unset"

# Set by the serializer, because jobs, events and columns share the cached hooks of nested types.
in_job_payload: ContextVar[bool] = ContextVar("in_job_payload", default=False)
