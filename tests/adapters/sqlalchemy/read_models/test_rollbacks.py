"""A release with a read model is rolled back to one with an ordinary subscriber."""

import pytest

from tests.adapters.sqlalchemy.read_models.journal import (
    Base,
    Note,
    a_loader,
    add_note,
    run,
    service,
    store_live,
)
from tests.adapters.sqlalchemy.read_models.test_operating import findings
from tests.support.durable.service import Echo, Step, an_app, notes


@pytest.fixture
def previous_release(new_engine):
    app = service(new_engine(), handler=None)
    app.subscriber("journal")(add_note)
    return app


def test_doctor_reports_a_load_that_this_release_cannot_finish(app, previous_release):
    problem = "this code does not declare it with read_model"
    store_live(app, "a1")

    assert problem in findings(previous_release)
    assert problem not in findings(app)

    run(app)
    app.subscribers.named("journal").pause()

    assert problem not in findings(previous_release)


def test_subscriber_that_has_applied_the_past_events_is_not_building(
    database, app, previous_release, transactions
):
    def progress():
        statuses = {status.name: status for status in app.subscribers.status()}
        return statuses["journal"].build_progress

    store_live(app, "a1 a2")
    assert a_loader(app, transactions).run()
    assert progress() == "has handled 0 of 2 past events"

    run(previous_release)

    assert notes(database) == ["a1", "a2"]
    assert progress() is None


def test_rebuild_warns_of_a_former_subscriber_of_its_events(new_engine):
    former = service(new_engine(), handler=None)
    former.subscriber("diary")(add_note)
    former.subscriber("unrelated", event_type=Echo)(lambda _: None)
    former.subscriber("pdf")(add_note)
    run(former, "a1")
    settings = {"durable.served-elsewhere": "pdf"}
    app = an_app(new_engine(), settings, metadata=Base.metadata, archive=True)
    app.read_model("journal", tables=[Note])(add_note)
    app.subscriber("mail", event_type=Step)(lambda _: None)
    store_live(app)

    warnings = app.read_models.rebuild("journal", partial=True, dry_run=True).warnings

    assert "subscribers remove diary" in warnings[0]
    assert not any("unrelated" in text or "pdf" in text for text in warnings)
