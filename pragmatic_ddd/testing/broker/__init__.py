"""Contract suite for event managers that use a message broker.

Run it against a real broker, together with ``EventManagerContract``::

    class TestMyBroker(EventManagerContract, BrokerContract):
        @pytest.fixture
        def broker(self) -> Iterator[IBrokerUnderTest]: ...  # a new topic and group per test

        @pytest.fixture
        def stored(self) -> Callable[[DomainEvent], OutboxMessage]: ...  # encodes an event

        @pytest.fixture
        def outbox(self) -> Iterator[ContractOutbox]: ...  # an empty outbox and a relay
"""

from pragmatic_ddd.testing.broker.binding import (
    BrokerBinding,
    BrokerMessage,
    ContractOutbox,
    IBrokerUnderTest,
)
from pragmatic_ddd.testing.broker.consuming import (
    BrokerConsumingContract,
    BrokerOrderContract,
    BrokerSubscribingContract,
)
from pragmatic_ddd.testing.broker.engine import BrokerEngineContract
from pragmatic_ddd.testing.broker.outages import BrokerLifeContract, BrokerOutageContract
from pragmatic_ddd.testing.broker.publishing import BrokerPublishingContract, BrokerRefusingContract

__all__ = [
    "BrokerBinding",
    "BrokerConsumingContract",
    "BrokerContract",
    "BrokerEngineContract",
    "BrokerLifeContract",
    "BrokerMessage",
    "BrokerOrderContract",
    "BrokerOutageContract",
    "BrokerPublishingContract",
    "BrokerRefusingContract",
    "BrokerSubscribingContract",
    "ContractOutbox",
    "IBrokerUnderTest",
]


class BrokerContract(
    BrokerPublishingContract,
    BrokerRefusingContract,
    BrokerOrderContract,
    BrokerConsumingContract,
    BrokerSubscribingContract,
    BrokerLifeContract,
    BrokerOutageContract,
):
    """Tests publishing, ordering, retries, dead letters, shutdown and outages.

    Provide the ``broker``, ``stored`` and ``outbox`` fixtures, and describe the broker's
    capabilities with the class attributes of ``BrokerBinding``.
    """
