"""Contract of ``IOutboxStore``: subclass it, provide four things, run pytest.

    class TestMine(OutboxStoreContract):
        @pytest.fixture
        def store(self) -> IOutboxStore: ...                # empty

        def pass_time(self, store, duration) -> None: ...   # no test sleeps
        def transactions(self, store) -> ITransactionOperations: ...

Set ``claims_concurrently`` or ``reserves`` to False where the store cannot; the tests that
need it are skipped, with the reason.
"""

from pragmatic_ddd.testing.outbox_store.claims import (
    ClaimingContract,
    LapsingContract,
    OrderingContract,
)
from pragmatic_ddd.testing.outbox_store.maintenance import (
    DeadLetterContract,
    OperatingContract,
    TidyingContract,
)
from pragmatic_ddd.testing.outbox_store.storing import SettlingContract, StoringContract

__all__ = [
    "ClaimingContract",
    "DeadLetterContract",
    "LapsingContract",
    "OperatingContract",
    "OrderingContract",
    "OutboxStoreContract",
    "SettlingContract",
    "StoringContract",
    "TidyingContract",
]


class OutboxStoreContract(
    StoringContract,
    ClaimingContract,
    OrderingContract,
    LapsingContract,
    SettlingContract,
    TidyingContract,
    DeadLetterContract,
    OperatingContract,
):
    """What every outbox store does: storing, claiming, order, settling, and what operators need."""
