"""Contract of an event manager over a broker: subclass it, bind it to the real broker, run pytest.

    class TestMine(EventManagerContract, BrokerContract):
        @pytest.fixture
        def broker(self) -> Iterator[IBrokerUnderTest]: ...    # a topic and a group of its own
        @pytest.fixture
        def stored(self) -> Callable[[DomainEvent], OutboxMessage]: ...
        @pytest.fixture
        def outbox(self) -> Iterator[ContractOutbox]: ...

It comes beside ``EventManagerContract``, which every event manager passes; one binding serves
both. What the broker cannot do is said by the class attributes of ``BrokerBinding``.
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
from pragmatic_ddd.testing.broker.outages import BrokerLifeContract, BrokerOutageContract
from pragmatic_ddd.testing.broker.publishing import BrokerPublishingContract, BrokerRefusingContract

__all__ = [
    "BrokerBinding",
    "BrokerConsumingContract",
    "BrokerContract",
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
    """What every event manager over a broker promises, tried on a real broker."""
