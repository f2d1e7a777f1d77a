"""Concurrent HTTP clients, each of which takes one order at a time to checkout or cancellation."""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator

import attrs
import httpx

from pragmatic_ddd.domain import uuid7_text
from tests.acceptance.e2e.web.server import CANCEL_AFTER, CANCEL_WITH

NO_RESPONSE = 0

_CLIENTS = 8
_SHARE_WITH_TIMEOUT = 0.25


@attrs.define
class Clients:
    """Sends a fixed number of requests, each with a unique marker that its event repeats.

    Attributes:
        requests: How many to send.
        halfway: Called once, while other requests are in flight.
        statuses: The HTTP status of each request, by marker.
    """

    requests: int
    halfway: Callable[[], None]
    statuses: dict[str, int] = attrs.field(factory=dict, init=False)
    _numbers: Iterator[int] = attrs.field(factory=itertools.count, init=False)
    _is_done: bool = attrs.field(default=False, init=False)

    async def run(self, url: str) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(_CLIENTS):
                group.create_task(self._shop(url))

    async def _shop(self, url: str) -> None:
        # A new connection for each request, so that an order's requests reach both workers.
        limits = httpx.Limits(max_keepalive_connections=0)
        async with httpx.AsyncClient(
            base_url=url, limits=limits, timeout=60, trust_env=False
        ) as http:
            while not self._is_done:
                placed = await self._post(http, "/orders", _new_order)
                if placed is None or not placed.is_success:
                    continue
                order = f"/orders/{placed.json()['id']}"
                for at_once in (1, 2, 1, 1):  # the pair may conflict
                    lines = (self._post(http, f"{order}/lines", _item) for _ in range(at_once))
                    await asyncio.gather(*lines)
                if random.random() < 0.5:
                    await self._post(http, f"{order}/checkout", lambda m: {"address": m})
                else:
                    await self._post(http, f"{order}/cancellation", lambda m: {"reason": m})

    async def _post(
        self, http: httpx.AsyncClient, path: str, body: Callable[[str], object]
    ) -> httpx.Response | None:
        number = next(self._numbers)
        if number >= self.requests:
            self._is_done = True
            return None
        if number == self.requests // 2:
            self.halfway()
        marker, headers = f"request-{number}", {}
        if random.random() < _SHARE_WITH_TIMEOUT:
            headers[CANCEL_AFTER] = str(random.random())
            headers[CANCEL_WITH] = random.choice(["asyncio", "anyio"])
        try:
            response = await http.post(path, json=body(marker), headers=headers)
        except httpx.TransportError:
            self.statuses[marker] = NO_RESPONSE
            return None
        self.statuses[marker] = response.status_code
        return response


def _new_order(marker: str) -> dict[str, object]:
    return {"id": uuid7_text(), "customer_id": marker, "items": [_item(marker)]}


def _item(marker: str) -> dict[str, object]:
    return {"sku": marker, "quantity": 1, "unit_price": "1.00", "currency": "EUR"}
