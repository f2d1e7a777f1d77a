"""Threads for blocking calls."""

import asyncio
import contextvars
import datetime as dt
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd_console.rendering import Page, Visit
from pragmatic_ddd_sqlalchemy.store.notifications import store_call

_READ_THREADS = 4
_CHANGE_THREADS = 2
_READ_TIMEOUT_SECONDS = 30


class Workers:
    """The threads for one server. If it hangs, other pages and the host application still work.

    Args:
        server: Its name, for errors.
        before_page: Runs in the thread of each page, within the page's timeout.
    """

    def __init__(self, server: str, before_page: Callable[[], None] = lambda: None) -> None:
        self._server = server
        self._before_page = before_page
        self._reads = ThreadPoolExecutor(_READ_THREADS, f"console-{server}-read")
        self._changes = ThreadPoolExecutor(_CHANGE_THREADS, f"console-{server}-change")

    def page(self, render: Callable[[Visit], Response]) -> Page:
        """Return a page that is read and rendered in a thread, with a timeout."""

        def render_in_time(visit: Visit) -> Response:
            # A connection to a frozen database would otherwise keep the thread after a failover.
            with store_call(dt.timedelta(seconds=_READ_TIMEOUT_SECONDS)) as watch, watch:
                self._before_page()
                return render(visit)

        async def respond(visit: Visit) -> Response:
            try:
                async with asyncio.timeout(_READ_TIMEOUT_SECONDS):
                    return await _run(self._reads, lambda: render_in_time(visit))
            except TimeoutError:
                problem = f"did not respond within {_READ_TIMEOUT_SECONDS} seconds."
                raise HTTPException(
                    HTTPStatus.GATEWAY_TIMEOUT, f"The {self._server} {problem}"
                ) from None

        return respond

    async def change[T](self, work: Callable[[], T]) -> T:
        """Return the result of ``work``. Once started, it finishes even if the request ends."""
        return await _run(self._changes, work)


async def _run[T](pool: ThreadPoolExecutor, work: Callable[[], T]) -> T:
    return await asyncio.wrap_future(pool.submit(contextvars.copy_context().run, work))
