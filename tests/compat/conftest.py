import pytest

from tests.compat.brokers import BROKERS, MAIN_BROKERS


@pytest.fixture(params=MAIN_BROKERS)
def broker_name(request):
    return request.param


@pytest.fixture
def broker(broker_name):
    with BROKERS[broker_name]() as broker:
        yield broker
