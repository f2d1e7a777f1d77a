"""Claims for tests that also run on MySQL, which claims only jobs without a key on insert."""

import attrs

from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.testing.messages import A_MINUTE, a_message


def a_job_without_key():
    """Return a message that every database claims on insert."""
    message = a_message(version=None)
    key = default_job_key(message.message_id)
    return attrs.evolve(message, aggregate_type=message.event_type, aggregate_id=key)


def eager_claims(store, stored):
    """Return the claims that an eager publisher gets for rows without unsent predecessors."""
    if store.engine.dialect.name in {"mysql", "mariadb"}:
        return store.claim([row.id for row in stored], lease=A_MINUTE)
    return [row.claim for row in stored if row.claim is not None]
