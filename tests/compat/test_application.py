"""An ``Application`` continues from the tables and rows of 0.2.0, without a migration."""

import pytest
import sqlalchemy as sa

from tests.compat.database import dump, restored
from tests.compat.sample import released
from tests.compat.service import Service, purge
from tests.support.databases import EVERY_DATABASE


@pytest.mark.service("redis")
@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_released_inbox_rows_deduplicate_and_the_archive_is_extended(database):
    snapshot = released("0.2.0", database)
    with (
        restored(database, snapshot["ddl"], snapshot["service_rows"]) as url,
        Service(url) as service,
    ):
        app, inspector = service.app, sa.inspect(service.app.engine)
        for table in service.metadata.sorted_tables:
            columns = {column["name"] for column in inspector.get_columns(table.name)}
            assert set(table.c.keys()) <= columns

        service.bill("a", 4)
        service.run_until_handled("a-4")
        purge(app.store, 3)  # so "a-2", which both inboxes have a record of, was sent again

        assert service.handled == {"by-id": ["a-3", "a-4"], "by-watermark": ["a-3", "a-4"]}
        [archived] = dump(app.engine, [app.store.archive]).values()
        assert [row["message_id"] for row in archived] == ["a-1", "a-2", "a-3", "a-4"]
        assert archived[0]["payload"] == snapshot["service_rows"]["outbox_archive"][0]["payload"]
