"""Name servers and brokers whose responses a test decides, for faults that are hard to cause."""

import json
import socket
import struct
from contextlib import suppress

from tests.adapters.rocketmq.stand_in import _frames, _serve

STORED = {"code": 0, "extFields": {"queueOffset": "0"}}


class ScriptedServer:
    """Calls ``respond(fields, body)``, which returns a header, raw bytes, or None for silence."""

    def __init__(self, respond=lambda *_: STORED, *, listens=True):
        self.respond = respond
        self.requests = []
        self.request_ids = []
        self.connections = []
        self._server = socket.socket()
        self._server.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        if listens:
            self._server.listen()
            _serve(self._server, self._talk)

    def drop_connections(self):
        for connection in self.connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self):
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self.drop_connections()

    def _talk(self, connection):
        self.connections.append(connection)
        for frame in _frames(connection):
            end = 4 + int.from_bytes(frame[:4])
            request = json.loads(frame[4:end])
            self.request_ids.append(request["opaque"])
            self.requests.append(request["extFields"])
            response = self.respond(request["extFields"], frame[end:])
            if isinstance(response, dict):
                response = framed({"flag": 1, "opaque": request["opaque"], **response})
            connection.sendall(response or b"")


def framed(header):
    body = json.dumps(header["body"]).encode() if "body" in header else b""
    text = json.dumps(header).encode()
    return struct.pack(">II", 4 + len(text) + len(body), len(text)) + text + body


def route(brokers, *, without_master=(), queue_count=2, **more):
    """Return a name server's response with queues on each of these brokers, by name.

    The brokers named in ``without_master`` are listed as replicas.
    """
    queues = {"perm": 6, "readQueueNums": queue_count, "writeQueueNums": queue_count}
    body = {
        "brokerDatas": [
            {
                "brokerName": name,
                "brokerAddrs": {"1" if name in without_master else "0": broker.address},
            }
            for name, broker in brokers.items()
        ],
        "queueDatas": [{"brokerName": name, **queues} for name in brokers],
    }
    return {"code": 0, "body": body | more}
