from collections.abc import Iterator

import pytest

from tests.services.disposable import disposable
from tests.services.service import Service


@pytest.fixture
def server(tmp_path) -> Iterator[Service]:
    with disposable("nats", tmp_path / "nats") as service:
        yield service
