"""The ASGI application: every request passes the security checks before it reaches a page."""

import importlib.resources
from collections.abc import Iterable
from http import HTTPStatus
from pathlib import PurePath
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Router
from starlette.types import Receive, Scope, Send

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.display import without_passwords
from pragmatic_ddd_console import live_updates, security
from pragmatic_ddd_console.catalogue_page import CataloguePage
from pragmatic_ddd_console.dead_letters import ConsumerSide, DeadLetterPages, OutboxSide
from pragmatic_ddd_console.failed_page import FailedPage
from pragmatic_ddd_console.history_page import HistoryPage
from pragmatic_ddd_console.job_actions import JobActions
from pragmatic_ddd_console.job_pages import JobPages
from pragmatic_ddd_console.menu import Menu
from pragmatic_ddd_console.outbox_pages import OutboxPages
from pragmatic_ddd_console.rendering import Visit
from pragmatic_ddd_console.saga_pages import SagaPages
from pragmatic_ddd_console.security import LOOPBACK, Auth
from pragmatic_ddd_console.subscriber_pages import SubscriberPages
from pragmatic_ddd_console.timer_pages import TimerPages
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import (
    HistoryOperations,
    JobOperations,
    OutboxOperations,
    SagaOperations,
    SubscriberOperations,
    TimerOperations,
)

_logger = get_logger(__name__)

_STATIC = {"console.css": "text/css", "icon.svg": "image/svg+xml", "live.js": "text/javascript"}


class Console:
    """The web console. Mount it in an ASGI application that runs on asyncio.

    Without an application, it omits the event catalogue, "Run again" and the dead letters on the
    broker. A database user who may not read the durable tables sees only the outbox.

    Each page limits the rows that it reads, says when it reaches that limit, and times out after 30
    seconds. The overview adds up the outbox and all subscribers, so a job that two subscribers have
    yet to run is pending twice. Its charts are samples, and omit purged rows.

    Args:
        source: The application, which need not be running, or only an outbox's operations.
        auth: Decides who may use the console. It receives each request and returns the actor's
            name, ``None`` to refuse, or a response such as a redirect to a login page. It may raise
            ``HTTPException``. A plain ``def`` runs in a thread.
        allowed_hosts: The host names under which the console may be opened.
        read_only: Whether to hide and reject all actions.
        subscribers: The subscribers, timers and sagas to show. By default, those of
            the application.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: A host name is invalid.
    """

    def __init__(
        self,
        source: Application[Any] | OutboxOperations,
        *,
        auth: Auth,
        allowed_hosts: Iterable[str] = LOOPBACK,
        read_only: bool = False,
        subscribers: SubscriberOperations | None = None,
    ) -> None:
        app = source if isinstance(source, Application) else None
        operations: object = source if app is None else app.operations
        if not isinstance(operations, OutboxOperations):
            raise TypeError(
                f"source = {safe_repr(source)}: expected an Application or an OutboxOperations"
            )
        if not callable(auth):
            raise TypeError(
                "auth must be a function that takes the request and returns the actor's name, or "
                f"None to refuse it, got {type(auth).__name__}"
            )
        check_type("read_only", read_only, bool)
        self._auth, self._read_only = auth, read_only
        self._hosts = security.checked_hosts(allowed_hosts)
        timers = sagas = None
        jobs = JobOperations(SubscriberOperations(operations.store), only_outbox=True)
        if subscribers is not None:
            check_type("subscribers", subscribers, SubscriberOperations)
            timers, sagas = TimerOperations(subscribers), SagaOperations(subscribers)
            jobs = JobOperations(subscribers)
        elif app is not None:
            subscribers, timers, sagas = app.subscribers, app.timers, app.sagas
            jobs = app.jobs
        self._jobs = jobs
        database_name = PurePath(operations.store.engine.url.database or "").name
        self._service = (app.service_name if app else None) or database_name
        self._menu = Menu(
            {
                "/subscribers": lambda: subscribers and subscribers.status(limit=1),
                "/timers": lambda: timers and timers.search(limit=1).entries,
                "/sagas": lambda: sagas and sagas.summary(),
                "/catalogue": lambda: app is not None,
            }
        )
        database = Workers("database", self._menu.refresh)
        subscriber_pages = SubscriberPages(subscribers, operations.database_time, database)
        history_page = HistoryPage(
            HistoryOperations(subscribers or SubscriberOperations(operations.store)),
            operations.database_time,
            database,
            has_subscribers=subscribers is not None,
        )
        self._routes = (
            OutboxPages(operations, database, subscriber_pages, timers, app).routes()
            | JobPages(jobs, operations, subscriber_pages, timers, database).routes()
            | (JobActions(jobs, subscribers, database).routes() if subscribers else {})
            | FailedPage(app, operations, subscriber_pages, timers, database).routes()
            | TimerPages(timers, operations.database_time, database).routes()
            | SagaPages(sagas, operations.database_time, database).routes()
            | CataloguePage(app, Workers("application")).routes()
            | history_page.routes()
            | subscriber_pages.routes()
            | DeadLetterPages(OutboxSide(operations), database).routes()
            | DeadLetterPages(ConsumerSide(app), Workers("broker")).routes()
        )
        folder = importlib.resources.files(__package__) / "static"
        self._static = {
            f"/{name}": ((folder / name).read_bytes(), kind) for name, kind in _STATIC.items()
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI request."""
        if scope["type"] != "http":
            await Router()(scope, receive, send)  # completes a lifespan, and closes a WebSocket
            return
        visit = Visit(
            Request(scope, receive),
            read_only=self._read_only,
            menu=self._menu,
            jobs=self._jobs.find_all,
        )
        try:
            response = await self._respond(visit)
        except ClientDisconnect:
            return
        except HTTPException as error:
            response = visit.error(error.status_code, str(error.detail))
            response.headers.update(error.headers or {})
        except PragmaticError as error:
            text = without_passwords(str(error))
            _logger.warning("%r failed: %r", visit.path, text)
            # Before authentication, the error is from the auth callback and is not for the visitor.
            response = visit.error(HTTPStatus.SERVICE_UNAVAILABLE, text if visit.actor else "")
        except Exception:
            _logger.exception("%r failed", visit.path)
            problem = "An unexpected error occurred. The server's log has the details."
            response = visit.error(HTTPStatus.INTERNAL_SERVER_ERROR, problem)
        response.headers.update(security.HEADERS)
        if visit.is_live:
            response.headers["Content-Security-Policy"] = live_updates.policy()
        response.headers.setdefault("Cache-Control", "no-store")
        await response(scope, receive, send)

    async def _respond(self, visit: Visit) -> Response:
        request = visit.request
        security.check_host(request, self._hosts)
        method = "GET" if request.method == "HEAD" else request.method
        if method == "GET" and visit.path in self._static:  # the error pages need them too
            content, kind = self._static[visit.path]
            return Response(content, media_type=kind, headers={"Cache-Control": "max-age=300"})
        actor = await security.authenticate(request, self._auth)
        if isinstance(actor, Response):
            return actor
        visit.actor, visit.service = actor, self._service
        page = self._routes.get((method, visit.path))
        if page is None:
            raise HTTPException(HTTPStatus.NOT_FOUND, "This page does not exist.")
        if method != "GET":
            visit.check_writable()
            visit.form = await security.trusted_form(request)
        return await page(visit)
