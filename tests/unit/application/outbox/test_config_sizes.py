"""The settings that are a number of bytes."""

import pytest

from pragmatic_ddd.application.outbox import EagerPoolConfig, OutboxRelayConfig


@pytest.mark.parametrize(("size", "error"), [(0, ValueError), (1.5, TypeError)])
@pytest.mark.parametrize(
    ("config_class", "name"), [(OutboxRelayConfig, "batch_bytes"), (EagerPoolConfig, "queue_bytes")]
)
def test_a_size_must_be_a_positive_integer(config_class, name, size, error):
    with pytest.raises(error, match=name):
        config_class(**{name: size})
