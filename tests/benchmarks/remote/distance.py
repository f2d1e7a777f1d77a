"""Proxies on loopback that add a round-trip time to PostgreSQL and RocketMQ.

Each runs on an event loop in its own process. Threads in the measuring process would wait for its
global interpreter lock, and become the bottleneck.
"""

import asyncio
import contextlib
import multiprocessing
import re
import statistics
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection

import attrs
import sqlalchemy as sa

from tests.support import servers

# Its server imports the library once, for all proxies and workers.
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(["tests.benchmarks.remote.suite"])

_HOST = "127.0.0.1"
_READ_BYTES = 1 << 18
_BROKER_ADDRESS = re.compile(rb'"127\.0\.0\.1:(\d{5})"')


@contextlib.contextmanager
def distant_database(url: sa.URL, delay_seconds: float) -> Iterator[sa.URL]:
    """Yield the URL of the same database behind a proxy."""
    with _running(_Proxy((url.host, url.port), delay_seconds)) as port:
        yield url.set(host=_HOST, port=port)


@contextlib.contextmanager
def distant_rocketmq(delay_seconds: float) -> Iterator[str]:
    """Yield the address of a name server whose routes lead to the broker through a proxy."""
    host, _, name_server_port = servers.rocketmq_name_server().rpartition(":")
    proxy = _Proxy((host, int(name_server_port)), delay_seconds, is_name_server=True)
    with _running(proxy) as port:
        yield f"{_HOST}:{port}"


def round_trip_seconds(url: sa.URL) -> float:
    """Return the median duration of a trivial statement."""
    engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    durations = []
    with engine.connect() as connection:
        for _ in range(25):
            started_at = time.monotonic()
            connection.exec_driver_sql("SELECT 1")
            durations.append(time.monotonic() - started_at)
    return statistics.median(durations)


@attrs.define(eq=False)
class _Proxy:
    """Delays every request. As on a network, requests that are in flight together overlap."""

    server: tuple[str, int]
    delay_seconds: float
    is_name_server: bool = False
    _proxy_ports: dict[bytes, int] = attrs.field(factory=dict, init=False)  # by a broker's port

    def run(self, port_pipe: Connection) -> None:
        loop = asyncio.new_event_loop()
        port_pipe.send(loop.run_until_complete(self.listen()))
        loop.run_forever()

    async def listen(self) -> int:
        listener = await asyncio.start_server(self._serve, _HOST, 0)
        return listener.sockets[0].getsockname()[1]

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        responses, server = await asyncio.open_connection(*self.server)
        await asyncio.gather(self._delay(requests, server), self._respond(responses, client))

    async def _delay(self, requests: asyncio.StreamReader, server: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await requests.read(_READ_BYTES):
                loop.call_later(self.delay_seconds, server.write, data)
        loop.call_later(self.delay_seconds, server.close)

    async def _respond(self, responses: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with contextlib.closing(client), contextlib.suppress(OSError):
            while data := await responses.read(_READ_BYTES):
                client.write(
                    await self._with_proxied_brokers(data) if self.is_name_server else data
                )

    async def _with_proxied_brokers(self, response: bytes) -> bytes:
        for port in set(_BROKER_ADDRESS.findall(response)):
            if port not in self._proxy_ports:
                broker = _Proxy((_HOST, int(port)), self.delay_seconds)
                self._proxy_ports[port] = await broker.listen()
            # An ephemeral port has five digits too, so the frame keeps its length.
            response = response.replace(b':%b"' % port, b':%d"' % self._proxy_ports[port])
        return response


@contextlib.contextmanager
def _running(proxy: _Proxy) -> Iterator[int]:
    """Yield the proxy's port."""
    receiving, sending = PROCESSES.Pipe(duplex=False)
    process = PROCESSES.Process(target=proxy.run, args=(sending,))
    process.start()
    sending.close()  # so that a failed start ends the wait
    try:
        yield receiving.recv()
    finally:
        receiving.close()
        process.kill()
        process.join()
