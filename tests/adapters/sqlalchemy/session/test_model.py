"""After any sequence of session operations, the outbox holds exactly the committed events.

Runs are deterministic, and a failing sequence is printed step by step. To try other sequences:

    pytest -m "" tests/adapters/sqlalchemy/session/test_model.py --hypothesis-seed=<a number>
"""

import gc
from pathlib import Path

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.adapters.sqlalchemy.session.state_machine import SessionStory
from tests.adapters.sqlalchemy.session.tally import tally_table
from tests.support.sqlalchemy.shop import Shop, shop_on, sqlite_shop


def tell_stories(
    request: pytest.FixtureRequest, shop: Shop, reader: sa.Engine, *, examples: int
) -> int:
    """Run the state machine and return the number of committed events that it verified."""
    committed = 0

    class Story(SessionStory):
        def __init__(self) -> None:
            super().__init__(shop, reader)

        def teardown(self) -> None:
            nonlocal committed
            committed += len(self.database.places)
            super().teardown()

    seed = request.config.getoption("hypothesisseed", None)
    gc.freeze()  # the runs collect garbage often, so skip the existing objects
    run_state_machine_as_test(
        Story,
        settings=settings(
            max_examples=examples,
            stateful_step_count=40,
            derandomize=seed is None,
            database=None,
            deadline=None,
            print_blob=True,
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
        ),
    )
    return committed


@pytest.mark.parametrize("is_whole_transaction", [False, True])
def test_a_rollback_after_an_expunged_new_aggregate_was_loaded_again(
    tmp_path, is_whole_transaction
):
    with sqlite_shop(tmp_path) as shop:
        story = SessionStory(shop, shop.engine)
        story.open_with_aggregates(autoflush=False)
        story.add("change")
        story.begin_nested()
        story.expunge(3, "change", flushes=False)
        story.act([(3, "change")])
        if is_whole_transaction:
            story.give_up("roll back")
        else:
            story.roll_back_savepoint(0)
        story.aggregates_have_the_events_of_the_model()
        story.commit(expires=True)
        story.teardown()
        with shop.engine.connect() as connection:
            query = sa.select(tally_table.c["count"]).where(tally_table.c.id == "t3")
            stored_counts = connection.scalars(query).all()

    assert stored_counts == ([] if is_whole_transaction else [1])


@pytest.mark.timeout(600)
@pytest.mark.extended
def test_random_session_operations_match_the_model_on_sqlite(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    with sqlite_shop(tmp_path) as shop:
        reader = sa.create_engine(shop.engine.url)
        committed = tell_stories(request, shop, reader, examples=80)
        reader.dispose()

    assert committed > 80


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "database",
    [
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
        pytest.param("mariadb", marks=pytest.mark.service("mariadb")),
    ],
)
@pytest.mark.slow
def test_random_session_operations_match_the_model_on_a_server(
    request: pytest.FixtureRequest, database: str
) -> None:
    with shop_on(database) as shop:
        assert tell_stories(request, shop, shop.engine, examples=25) > 25
