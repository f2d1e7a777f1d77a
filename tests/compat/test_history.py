"""Read models, erased events and rate limits of a release keep working after the migration."""

import pytest
import sqlalchemy as sa

from tests.compat.database import restored
from tests.compat.history import JOURNAL, journal_service, run
from tests.compat.sample import billed, released, releases_since
from tests.support.databases import EVERY_DATABASE


@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.parametrize("release", releases_since("0.4.0"))
def test_released_rebuild_continues_without_the_erased_event(release, database):
    snapshot = released(release, database)
    mailed = []
    with restored(database, snapshot["ddl"], snapshot["history_rows"]) as url:
        app = journal_service(url, mailed)

        app.migrate()
        run(app, billed("kept", 2))

        with app.session() as session:
            assert sorted(session.scalars(sa.select(JOURNAL))) == ["kept-1", "kept-2"]
        assert mailed == ["kept-2"]
