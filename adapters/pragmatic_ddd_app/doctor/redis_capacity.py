"""Adds the capacity of Redis to the checks ``broker`` and ``topics``.

An event manager's ``diagnose`` cannot report it: that returns no notes, and does not know which
topics the service only reads.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, cast

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.topic_ownership import own_topics
from pragmatic_ddd_app.wiring.messaging import Messaging

if TYPE_CHECKING:
    from pragmatic_ddd_redis import RedisConfig

_CONFIG_MODULE = "pragmatic_ddd_redis.config"


def redis_capacity_problems(
    check: str, messaging: Messaging, subscriptions: Subscriptions
) -> Iterator[Problem]:
    """Return what belongs to this check, or nothing with another broker."""
    # Not by config_prefix, which a program's own adapter may share. Redis may not be installed.
    if all(base.__module__ != _CONFIG_MODULE for base in type(messaging.config).__mro__):
        return
    from pragmatic_ddd_redis import capacity  # an optional extra

    config = cast("RedisConfig", messaging.config)
    if check == "broker":
        yield from capacity.memory_problems(config)
    elif check == "topics":
        topics = sorted(set(own_topics(messaging, subscriptions)))
        yield from capacity.trimming_notes(config, topics)
