"""The fake broker server. Requests and responses are JSON objects, one per line.

    {"do": "publish", "topic": …, "copy": {…}, "trouble": ""}   {"receipt": …} or {"error": …}
    {"do": "conduct", "topic": …, "conduct": {…}}               {}
    {"do": "follow", "topic": …}                                past messages, then new ones

Each message is journaled before it is confirmed. Journals survive a restart.
"""

import argparse
import asyncio
import json
import os
import random
import time
from pathlib import Path
from typing import Any

import attrs

_ALWAYS = " always"


@attrs.frozen(kw_only=True)
class Conduct:
    """How the broker treats a topic's messages.

    Attributes:
        refuse_share: The share of messages that fail with a retryable error.
        lose_share: The share that is stored, after which the connection closes unconfirmed.
        silent: Whether messages are stored without any response.
        delay_seconds: The delay before a confirmation.
        seed: The random seed for both shares.
    """

    refuse_share: float = 0.0
    lose_share: float = 0.0
    silent: bool = False
    delay_seconds: float = 0.0
    seed: int = 0


@attrs.define(eq=False)
class Topic:
    """A journal, and the clients that wait for its next line."""

    journal: Path
    conduct: Conduct = attrs.field(factory=Conduct)
    _random: random.Random = attrs.field(factory=lambda: random.Random(0), init=False)
    _file: int = attrs.field(init=False)
    _count: int = attrs.field(init=False)
    _refused: set[str] = attrs.field(factory=set, init=False)
    _grown: asyncio.Condition = attrs.field(factory=asyncio.Condition, init=False)

    def __attrs_post_init__(self) -> None:
        self._file = os.open(self.journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self._count = self.journal.read_bytes().count(b"\n")

    def behave(self, conduct: Conduct) -> None:
        self.conduct = conduct
        self._random = random.Random(conduct.seed)

    def verdict(self, event_id: str, trouble: str) -> dict[str, str] | None:
        """Return the reason for rejecting a message, if there is one."""
        is_due = trouble and (trouble.endswith(_ALWAYS) or event_id not in self._refused)
        if is_due or self._random.random() < self.conduct.refuse_share:
            self._refused.add(event_id)
            return {"error": trouble.removesuffix(_ALWAYS) or "refused", "reason": "told to"}
        return None

    async def take(self, copy: dict[str, object]) -> str:
        """Append a message to the journal, and return its receipt."""
        copy["at"] = time.time()
        os.write(self._file, json.dumps(copy).encode() + b"\n")
        self._count += 1
        async with self._grown:
            self._grown.notify_all()
        return f"{self.journal.stem}@{self._count}"

    def is_lost(self) -> bool:
        return self._random.random() < self.conduct.lose_share

    async def follow(self, writer: asyncio.StreamWriter) -> None:
        with self.journal.open("rb") as lines:
            while True:
                writer.write(lines.read())
                await writer.drain()
                async with self._grown:
                    await self._grown.wait()


@attrs.define(eq=False)
class Broker:
    """Serves every topic whose journal is in the folder."""

    folder: Path
    _topics: dict[str, Topic] = attrs.field(factory=dict, init=False)
    _never: asyncio.Event = attrs.field(factory=asyncio.Event, init=False)

    async def serve(self, port: int) -> None:
        server = await asyncio.start_server(self._converse, "127.0.0.1", port, backlog=500)
        print(server.sockets[0].getsockname()[1], flush=True)
        await server.serve_forever()

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                answer = await self._answer(json.loads(line), writer)
                if answer is None:
                    break
                writer.write(json.dumps(answer).encode() + b"\n")
                await writer.drain()
        except ConnectionError:
            pass  # expected: the client was killed
        finally:
            writer.close()

    async def _answer(
        self, asked: dict[str, Any], writer: asyncio.StreamWriter
    ) -> dict[str, str] | None:
        topic = self._topic(asked["topic"])
        if asked["do"] == "conduct":
            topic.behave(Conduct(**asked["conduct"]))
            return {}
        if asked["do"] == "follow":
            await topic.follow(writer)
            return None
        refusal = topic.verdict(asked["copy"]["event_id"], asked["trouble"])
        if refusal is not None:
            return None if refusal["error"] == "drop" else refusal
        receipt = await topic.take(asked["copy"])
        if topic.conduct.delay_seconds:
            await asyncio.sleep(topic.conduct.delay_seconds)
        if topic.conduct.silent:
            await self._never.wait()  # the client times out first
        return None if topic.is_lost() else {"receipt": receipt}

    def _topic(self, name: str) -> Topic:
        if name not in self._topics:
            self._topics[name] = Topic(self.folder / f"{name}.jsonl")
        return self._topics[name]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--port", type=int, default=0)
    arguments = parser.parse_args()
    asyncio.run(Broker(arguments.folder).serve(arguments.port))


if __name__ == "__main__":
    main()
