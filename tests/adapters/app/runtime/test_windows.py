"""The limits of Windows. On other systems, the tests imitate them."""

import asyncio
import select
import selectors
import signal
import socket
import sys
import threading
import types

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.background import loop_factory
from pragmatic_ddd.application.launch.main_loop import run_main
from pragmatic_ddd.application.outbox import RelayService
from pragmatic_ddd_app import Application
from pragmatic_ddd_rabbitmq.transport import _wait_for_any


@pytest.fixture
def windows_loops(monkeypatch):
    monkeypatch.setattr(loop_factory, "_needs_selector", threading.Event())
    if sys.platform != "win32":
        proactor = type("ProactorEventLoop", (asyncio.SelectorEventLoop,), {})
        monkeypatch.setattr(asyncio, "ProactorEventLoop", proactor, raising=False)
        monkeypatch.setattr(asyncio, "new_event_loop", proactor)
        monkeypatch.setattr(loop_factory, "sys", types.SimpleNamespace(platform="win32"))


@pytest.mark.usefixtures("windows_loops")
@pytest.mark.parametrize(
    ("create", "url", "is_default"),
    [
        (create_async_engine, "postgresql+psycopg://", False),
        (create_async_engine, "postgresql+psycopg_async://", False),
        (sa.create_engine, "postgresql+psycopg://", True),
        (create_async_engine, "sqlite+aiosqlite://", True),
    ],
)
def test_only_async_psycopg_replaces_the_default_loop(create, url, is_default):
    async def runs_on_default_loop():
        return isinstance(asyncio.get_running_loop(), asyncio.ProactorEventLoop)

    Application.service("shop", create(url), metadata=sa.MetaData())  # it connects to nothing

    assert run_main(runs_on_default_loop()) is is_default


def test_the_relay_service_selects_only_sockets(tmp_path, monkeypatch):
    def select_sockets(readers, *others, original=select.select):
        assert all(isinstance(reader, socket.socket) for reader in readers)
        return original(readers, *others)

    monkeypatch.setattr(select, "select", select_sockets)
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # the service would keep its handlers
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata)
    metadata.create_all(engine)

    assert RelayService(application=app._lifecycle.relay_application()).run_once() == 0


def test_the_rabbitmq_transport_waits_without_poll(monkeypatch):
    monkeypatch.delattr(select, "poll", raising=False)
    monkeypatch.delattr(selectors, "PollSelector", raising=False)
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.settimeout(0)
        writer.send(b"!")

        _wait_for_any({reader: selectors.EVENT_READ}, 30)

        assert reader.recv(1) == b"!"
