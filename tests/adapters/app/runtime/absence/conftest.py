import contextlib

import pytest

from tests.adapters.app.runtime.absence.shop import Shop


@pytest.fixture
def shop(engine):
    with contextlib.closing(Shop(engine)) as shop:
        yield shop
