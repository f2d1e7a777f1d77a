"""An aggregate with a UUID is found by any usual spelling, however its id was stored."""

import uuid

import attrs
import pytest

from tests.adapters.sqlalchemy.operations.history.archiving_shop import secret_events
from tests.support.durable.service import on_every_database
from tests.support.durable.store_steps import SHIP

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

ID = uuid.UUID("0195a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b")
SPELLINGS = [str(ID), str(ID).upper(), ID.hex, ID.hex.upper(), f"{{{ID}}}".upper(), ID.urn]
DISCARD = {"by": "ops", "reason": "asked", "discard_unfinished": True}


@pytest.mark.parametrize("stored", SPELLINGS)
def test_every_spelling_finds_the_aggregate(shop, stored):
    shop.send("a1", aggregate_id=stored)

    for given in (ID, ID.urn.upper(), f"{{{ID}}}", *SPELLINGS):
        assert shop.app.history.timeline("order", given).total == 1
        assert shop.app.history.erase("order", given, dry_run=True, **DISCARD).is_known


@on_every_database
def test_the_command_erases_every_table_and_names_the_stored_id(cli, shop):
    shop.send("a1", aggregate_id=str(ID))
    shop.archive()
    shop.send("a2", aggregate_id=str(ID))
    shop.store.store(secret_events("a2", aggregate_id=str(ID)))
    shop.send("b1", aggregate_id=str(uuid.uuid4()))
    erase = f"history erase order {ID.hex.upper()} --reason asked --discard-unfinished"

    result = cli(erase, "--database", shop.url, typed="y\n")

    assert f"Erase 3 rows of order '{ID}'?" in result.err
    assert not shop.columns_with("secret-a")
    assert shop.columns_with("secret-b")


@pytest.mark.parametrize("is_ordered", [True, False])
def test_a_received_event_is_found_by_another_spelling(shop, is_ordered):
    shop.store.register([attrs.evolve(SHIP, is_ordered=is_ordered)])
    shop.store.store(secret_events("a1", aggregate_id=str(ID).upper()))

    report = shop.app.history.erase("order", ID, **DISCARD)

    assert report.aggregate_id == str(ID).upper()
    assert not shop.columns_with("secret-a")


@on_every_database
def test_the_exact_id_wins_and_the_other_spelling_is_reported(shop, caplog):
    shop.send("a1", aggregate_id=str(ID).upper())
    shop.send("b1", aggregate_id=str(ID))

    report = shop.app.history.erase("order", str(ID).upper(), **DISCARD)

    assert not shop.columns_with("secret-a")
    assert shop.columns_with("secret-b")
    assert f"'{ID}'" in report.not_erased[0]
    assert f"'{ID}'" in caplog.text


def test_a_spelling_that_fits_two_stored_ids_erases_nothing(cli, shop):
    shop.send("a1", aggregate_id=str(ID).upper())
    shop.send("b1", aggregate_id=str(ID))
    before = shop.dump()

    result = cli(f"history erase order {ID.hex} --reason asked --yes --database", shop.url)

    result.assert_error(2, f"'{str(ID).upper()}', '{ID}'")
    assert shop.dump() == before


def test_other_ids_must_still_match_exactly(shop):
    shop.send("a1", aggregate_id=str(ID))
    shop.send("b1", aggregate_id=f"order-{ID}")

    for given in (f"order-{ID}".upper(), f"{ID}0", f"{{{ID}", "-".join(ID.hex)):
        assert not shop.app.history.erase("order", given, **DISCARD).is_known
