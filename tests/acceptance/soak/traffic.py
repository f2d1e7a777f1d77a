"""Requests that cause ten events a second.

Each second has five charges, two jobs and one order. An order causes three events: it is placed,
it is paid or gets a reminder, and its saga ends. The five charges go to one account in quick
succession, so that a failed one has successors that could overtake it.
"""

import contextlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import httpx

ACCOUNTS = [f"account-{number}" for number in range(30)]
EVENTS_PER_SECOND = 10

_SECOND = ("charges", "mail", "order", "mail")
_CHARGES_PER_SECOND = 5
_PAID_SHARE = 0.7
_SECONDS_UNTIL_PAYMENT = 2


class Traffic:
    """Sends requests as a load balancer would.

    Attributes:
        outcomes: The number of requests by their status code or error.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self.outcomes: Counter[str] = Counter()
        self._addresses = addresses
        self._lock = threading.Lock()
        self._is_stopped = threading.Event()
        # A kept connection could be closed by a restart while a request is being sent.
        limits = httpx.Limits(max_keepalive_connections=0)
        self._client = httpx.Client(timeout=60, trust_env=False, limits=limits)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with self._client, ThreadPoolExecutor(16) as pool:
            pacing = pool.submit(self._pace, pool)
            try:
                yield
            finally:
                self._is_stopped.set()
                pacing.result()

    def _pace(self, pool: ThreadPoolExecutor) -> None:
        started = time.monotonic()
        accounts = itertools.cycle(ACCOUNTS)
        for number, kind in enumerate(itertools.cycle(_SECOND)):
            if self._is_stopped.wait(started + number / len(_SECOND) - time.monotonic()):
                return
            if kind == "charges":
                pool.submit(self._charge, f"/accounts/{next(accounts)}/charges")
            elif kind == "mail":
                pool.submit(self._post, "/mails")
            else:
                pool.submit(self._order, f"/orders/order-{number}")

    def _charge(self, path: str) -> None:
        for _ in range(_CHARGES_PER_SECOND):
            self._post(path)

    def _order(self, path: str) -> None:
        if self._post(path) and random.random() < _PAID_SHARE:
            time.sleep(_SECONDS_UNTIL_PAYMENT)
            self._post(f"{path}/payment")

    def _post(self, path: str) -> bool:
        for address in random.sample(self._addresses, len(self._addresses)):
            try:
                outcome = str(self._client.post(address + path).status_code)
            except httpx.TransportError as error:
                outcome = type(error).__name__
            if outcome != "ConnectError":  # only this request is known not to have arrived
                break
        with self._lock:
            self.outcomes[outcome] += 1
        return outcome == "200"
