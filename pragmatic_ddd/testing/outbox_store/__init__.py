"""Contract suite for ``IOutboxStore``.

Provide one fixture and two methods::

    class TestMyStore(OutboxStoreContract):
        @pytest.fixture
        def store(self) -> IOutboxStore: ...  # empty

        def pass_time(self, store, duration) -> None: ...

        def transactions(self, store) -> ITransactionOperations: ...

``pass_time`` ages all rows by ``duration``, so that no test has to sleep. A negative duration
simulates a clock that moves backwards. ``transactions`` returns the object that runs the
transactions that the store joins.
"""

from pragmatic_ddd.testing.outbox_store.claims import (
    ClaimingContract,
    LapsingContract,
    OrderingContract,
)
from pragmatic_ddd.testing.outbox_store.maintenance import (
    DeadLetterContract,
    OperatingContract,
    ReschedulingContract,
)
from pragmatic_ddd.testing.outbox_store.storing import SettlingContract, StoringContract

__all__ = [
    "ClaimingContract",
    "DeadLetterContract",
    "LapsingContract",
    "OperatingContract",
    "OrderingContract",
    "OutboxStoreContract",
    "ReschedulingContract",
    "SettlingContract",
    "StoringContract",
]


class OutboxStoreContract(
    StoringContract,
    ClaimingContract,
    OrderingContract,
    LapsingContract,
    SettlingContract,
    ReschedulingContract,
    DeadLetterContract,
    OperatingContract,
):
    """Tests storing, claiming, ordering, recording results and maintenance.

    Provide ``store``, ``pass_time`` and ``transactions``. Set an attribute to false to skip the
    tests that require that capability.

    Attributes:
        claims_concurrently: Whether several threads can claim rows concurrently.
        reserves: Whether rows can be claimed on insert.
    """
