"""A rate limit with a burst continues the schedules of a release after the migration."""

import pytest
import sqlalchemy as sa

from tests.compat.burst import mail_service
from tests.compat.database import restored
from tests.compat.history import run
from tests.compat.sample import billed, released, releases_since
from tests.support.databases import EVERY_DATABASE


@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.parametrize("release", releases_since("0.5.0"))
def test_released_schedules_continue(release, database):
    snapshot = released(release, database)
    mailed = []
    with restored(database, snapshot["ddl"], snapshot["burst_rows"]) as url:
        app = mail_service(url, mailed)

        app.migrate()
        run(app, billed("a", 3), billed("a", 4))

        assert mailed == ["a-3", "a-4"]
        with app.session() as session:
            # The count would restart if the row were taken for that of another limit.
            assert session.scalar(sa.text("SELECT calls FROM durable_burst")) == 4
