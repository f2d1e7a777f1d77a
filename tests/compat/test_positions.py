"""A consumer continues at the position that a release has stored."""

import pytest

from tests.compat.brokers import Redis, eventually
from tests.compat.database import restored
from tests.compat.positions import ledger_service, restore_stream, send
from tests.compat.sample import released, releases_since
from tests.support.databases import EVERY_DATABASE


@pytest.mark.service("redis")
@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.parametrize("release", releases_since("1.0.0rc3"))
def test_a_released_position_skips_only_the_events_before_it(release, database):
    snapshot = released(release, database)
    handled = []
    with Redis() as redis:
        rows = restore_stream(snapshot["positions"], redis)
        send(redis, 3)
        with restored(database, snapshot["ddl"], rows) as url:
            app = ledger_service(url, redis.topic, handled)
            app.migrate()

            with app:
                eventually(lambda: "a-3" in handled)

    assert handled == ["a-3"]
