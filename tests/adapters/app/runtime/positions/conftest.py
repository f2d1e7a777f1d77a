"""Fixtures for the tests of stored positions."""

import contextlib

import pytest

from tests.adapters.app.runtime.positions.shop import Shop


@pytest.fixture
def shop():
    with contextlib.closing(Shop()) as made:
        yield made
