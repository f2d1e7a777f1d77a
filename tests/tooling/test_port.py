"""Port reservation for disposable servers."""

import socket
import sys

import pytest

from tests.services import port
from tests.services.error import ServiceError
from tests.services.port import HOST, Port

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="relies on how Linux reuses ports")


def test_a_reserved_port_can_be_bound_by_a_server_but_not_reserved_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Port.kept(2) as kept:
        monkeypatch.setattr(port, "_FIRST_FREE", kept.number)
        monkeypatch.setattr(port, "_LAST_FREE", kept.number + 3)
        for number in (kept.number, kept.number + 1):
            for address in (HOST, ""):  # loopback, every interface
                with socket.create_server((address, number)):
                    socket.create_connection((HOST, number)).close()
            with pytest.raises(ServiceError, match="could not find 1 "):
                Port.free()

    monkeypatch.setattr(port, "_FIRST_FREE", kept.number)
    monkeypatch.setattr(port, "_LAST_FREE", kept.number + 3)
    assert Port.free().number in {kept.number, kept.number + 1}
