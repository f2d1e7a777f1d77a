"""Under gevent's monkey-patching an adapter either works or raises at start."""

import pytest

from tests.adapters.rabbitmq.space import a_space
from tests.support.databases import own_database
from tests.support.script import run_program
from tests.support.shops.redis import a_client, forget, unique

pytestmark = pytest.mark.extended

_PROGRAMS = "tests.adapters.programs.gevent"


# Concurrent greenlets commit events, first for the relay alone, then with the eager publisher.


def assert_delivers_in_order(database, folder, program, *arguments):
    with own_database(database, folder) as url:
        done = run_program(program, *arguments, timeout_seconds=100, variables={"DATABASE": url})
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert "monkey-patched" not in done.stderr
    assert done.stdout.strip() == str([list(range(10))] * 4)


@pytest.mark.parametrize("manager", ["InMemoryEventManager", "ThreadPoolEventManager"])
def test_local_managers_and_sqlite_work(tmp_path, manager):
    assert_delivers_in_order("sqlite", tmp_path, f"{_PROGRAMS}:serve_locally", manager)


@pytest.mark.service("rabbitmq", "postgresql")
def test_rabbitmq_and_postgresql_work(tmp_path):
    with a_space() as space:
        assert_delivers_in_order(
            "postgresql",
            tmp_path,
            f"{_PROGRAMS}:serve_on_broker",
            "rabbitmq",
            space.exchange,
            space.group,
        )


@pytest.mark.service("redis", "mariadb")
def test_redis_and_mariadb_work(tmp_path):
    name = unique("gevent")
    with a_client() as client:
        try:
            assert_delivers_in_order(
                "mariadb", tmp_path, f"{_PROGRAMS}:serve_on_broker", "redis", name, name
            )
        finally:
            forget(client, name)


def test_kafka_raises_at_start():

    done = run_program(f"{_PROGRAMS}:start_kafka", timeout_seconds=100)

    assert "ConfigurationError: KafkaEventManager needs native threads, but gevent" in done.stderr


def test_an_event_manager_raises_if_gevent_patched_after_the_import():

    done = run_program(f"{_PROGRAMS}:patch_late_and_start_rabbitmq", timeout_seconds=100)

    assert "ConfigurationError: RabbitMqEventManager: gevent monkey-patched" in done.stderr


def test_the_relay_raises_if_gevent_patched_after_the_import(tmp_path):
    variables = {"DATABASE": f"sqlite:///{tmp_path}/shop.db"}

    done = run_program(
        f"{_PROGRAMS}:patch_late_and_serve", timeout_seconds=100, variables=variables
    )

    assert "ConfigurationError: outbox-relay: gevent monkey-patched" in done.stderr
