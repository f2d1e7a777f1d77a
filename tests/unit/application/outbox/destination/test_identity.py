"""A sender's destination carries what the rule needs to allow a move."""

from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.application.outbox.destination.identity import destination_of
from pragmatic_ddd.application.outbox.destination.rule import decide
from pragmatic_ddd.application.outbox.destination.state import DestinationRecord, OutboxState
from pragmatic_ddd.testing.faults import ScriptedPublisher

WITH_ROWS_FOR_THE_SHOP = OutboxState(
    now=100,
    record=DestinationRecord(
        present="group:shop", since=1, admitted_at={"group:shop": 1}, has_sent=True
    ),
    has_older_rows=True,
)


def is_admitted(local_group=None, **settings):
    config = OutboxRelayConfig(destination="new", **settings)
    own = destination_of(ScriptedPublisher(), config, local_group)
    return decide(own, WITH_ROWS_FOR_THE_SHOP) is None


def test_the_setting_for_the_previous_destination_confirms_a_move():
    assert not is_admitted()
    assert is_admitted(previous_destination="group:shop")


def test_a_renamed_destination_inherits_the_rows_of_its_own_group():
    assert not is_admitted(local_group="billing")
    assert is_admitted(local_group="shop")
