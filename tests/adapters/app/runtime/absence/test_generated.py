"""Random absences of a worker, compared with a service whose broker forgets nothing.

The ``generated_*`` modules have the stories, the driver, the brokers and the oracle. To run more
stories, set ``ABSENCE_SEEDS`` to their number, and pass ``-m ""``.
"""

import contextlib
import os

import pytest

from tests.adapters.app.runtime.absence.generated_brokers import (
    KafkaShop,
    RabbitMqShop,
    RedisShop,
    RocketMqShop,
)
from tests.adapters.app.runtime.absence.generated_driver import Driver
from tests.adapters.app.runtime.absence.generated_oracle import Oracle
from tests.adapters.app.runtime.absence.generated_stories import a_story
from tests.support.durable.service import on_servers

pytestmark = pytest.mark.service("redis")


def seeds(*, in_ci, total):
    numbers = range(int(os.environ.get("ABSENCE_SEEDS", total)))
    marked = [pytest.param(seed, marks=pytest.mark.slow) for seed in numbers[in_ci:]]
    return pytest.mark.parametrize("seed", [*numbers[:in_ci], *marked])


def check(shop_class, engine, seed):
    story = a_story(seed, **shop_class.supports)
    with contextlib.closing(shop_class(engine)) as shop:
        facts = Driver(shop, story).play()

    violations = Oracle(story, facts).violations()

    assert not violations, "\n".join([*violations, str(story), str(facts)])


@seeds(in_ci=8, total=60)
def test_each_subscriber_gets_what_a_broker_that_forgets_nothing_would_deliver(engine, seed):
    check(RedisShop, engine, seed)


@on_servers
@seeds(in_ci=1, total=15)
def test_an_absence_on_a_database_server(engine, seed):
    check(RedisShop, engine, seed)


@pytest.mark.parametrize(
    "shop_class",
    [
        pytest.param(shop_class, id=shop_class.over, marks=pytest.mark.service(shop_class.over))
        for shop_class in (KafkaShop, RocketMqShop, RabbitMqShop)
    ],
)
@seeds(in_ci=0, total=10)
def test_an_absence_on_another_broker(engine, shop_class, seed):
    check(shop_class, engine, seed)
