"""A request to a page: its input, its links and its rendering."""

import contextlib
import datetime as dt
import functools
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from http import HTTPStatus
from http.client import responses
from urllib.parse import urlencode

import attrs
import jinja2
from markupsafe import Markup
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.events import is_default_job_key
from pragmatic_ddd_console import live_updates, security, text
from pragmatic_ddd_console.action_results import (
    PARTICIPLES,
    ActionResult,
    Notice,
    ignored_by,
    outcome_of_replay,
)
from pragmatic_ddd_console.menu import Menu
from pragmatic_ddd_sqlalchemy.operations import JobView, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.filters import parse_instant
from pragmatic_ddd_sqlalchemy.operations.history.timeline import is_timeout

Page = Callable[["Visit"], Awaitable[Response]]
Routes = dict[tuple[str, str], Page]

_KEYS = ("event_type", "aggregate_type", "aggregate_id", "error")
_TIMES = ("since", "until")
_SCOPE = ("subscriber", "consumer_group")


@functools.cache
def _templates() -> jinja2.Environment:
    """Return the templates, which escape markup and control characters in every value."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("pragmatic_ddd_console"),
        autoescape=True,
        finalize=text.printable,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters.update(text.FILTERS)
    environment.filters["ignored_by"] = ignored_by
    environment.tests["generated_key"] = is_default_job_key
    environment.tests["timeout"] = is_timeout
    environment.globals["zip"] = zip
    return environment


def _is_scoped(path: str) -> bool:
    return "subscriber" in path.split("/")


def bad_request(problem: str) -> HTTPException:
    """Return the error for invalid input."""
    return HTTPException(HTTPStatus.BAD_REQUEST, problem)


@contextlib.contextmanager
def checking_input() -> Iterator[None]:
    """Report a ``ValueError`` as invalid input."""
    try:
        yield
    except ValueError as error:
        raise bad_request(str(error)) from None


@attrs.define
class Visit:
    """One request. The methods that read the query raise ``HTTPException`` for invalid input.

    Attributes:
        request: The request.
        read_only: Whether actions are disabled.
        menu: The pages to offer.
        jobs: Returns the jobs and events with these ids, for the rows of a table. It blocks.
        actor: The operator's name; empty before authentication.
        service: The service's name; empty before authentication.
        form: The fields of a POST request, once its origin and CSRF token have been checked.
        is_live: Whether the page has called ``live_script``.
    """

    request: Request
    read_only: bool
    menu: Menu
    jobs: Callable[[Iterable[str]], Mapping[str, JobView]]
    actor: str = ""
    service: str = ""
    form: Mapping[str, str] = attrs.field(factory=dict)
    is_live: bool = False

    @property
    def path(self) -> str:
        """The path below the mount point."""
        scope = self.request.scope
        path, root = str(scope["path"]), scope.get("root_path", "").rstrip("/")
        if not path.startswith(root):  # with FastAPI(root_path=...), a proxy has removed that part
            root = root.removeprefix(scope.get("app_root_path", ""))
        return path.removeprefix(root) or "/"

    @property
    def filter_query(self) -> dict[str, str]:
        """The query parameters that filter messages."""
        return {name: value for name in (*_KEYS, *_TIMES) if (value := self.query(name))}

    @property
    def scope(self) -> dict[str, str]:
        """The query parameters that name a subscriber, on one of its pages."""
        return {name: self.query(name) for name in _SCOPE} if _is_scoped(self.path) else {}

    @property
    def noun(self) -> str:
        """What an action on this page changes. A subscriber's actions also take retries."""
        return "event" if self.query("subscriber") else "dead letter"

    @property
    def result(self) -> Notice | None:
        """The result of the action that redirected to this page. After a replay, it blocks."""
        action = self.choice("done", PARTICIPLES)
        if action is None:
            return None
        outcome = None
        if action == "replay" and (message_id := self.query("id")):
            owner = self.query("consumer_group"), self.query("subscriber")
            for job in self.jobs([message_id]).values():
                outcome = outcome_of_replay(job, *owner, self._time("at"))
        return ActionResult(
            action=action,
            noun=self.noun,
            confirmed=self.number("of") or 0,
            changed=self.number("changed") or 0,
            already=self.number("already") or 0,
        ).notice(outcome)

    def query(self, name: str) -> str:
        """Return a parameter, or an empty string. No stored id ends with a space."""
        return self.request.query_params.get(name, "").rstrip(" ")

    def choice(self, name: str, choices: Collection[str]) -> str | None:
        """Return an optional parameter that must be one of ``choices``."""
        value = self.query(name)
        if value and value not in choices:
            raise bad_request(
                f"{name} must be one of {', '.join(choices)}, got {short_repr(value)}"
            )
        return value or None

    def number(self, name: str) -> int | None:
        """Return an optional parameter that must be a whole number."""
        value = self.query(name)
        if value and not (value.isascii() and value.isdigit() and len(value) < len(str(2**63))):
            raise bad_request(
                f"{name} must be a whole number of up to 18 digits, got {short_repr(value)}"
            )
        return int(value) if value else None

    def message_filter(self) -> MessageFilter:
        """Return the filter in the query."""
        with checking_input():
            return MessageFilter(
                event_type=self.query("event_type") or None,
                aggregate_type=self.query("aggregate_type") or None,
                aggregate_id=self.query("aggregate_id") or None,
                error=self.query("error") or None,
                since=self._time("since"),
                until=self._time("until"),
            )

    def check_writable(self) -> None:
        """Raise ``HTTPException`` in read-only mode."""
        if self.read_only:
            raise HTTPException(HTTPStatus.FORBIDDEN, "This console is read-only.")

    def url(self, path: str, /, **query: object) -> str:
        """Return the address of a page. Ids go in the query, where slashes and dots are safe."""
        if _is_scoped(path):
            query = {**self.scope, **query}
        given = {name: value for name, value in query.items() if value not in (None, "")}
        encoded = urlencode(given, errors="replace")
        return security.prefix_of(self.request) + path + (f"?{encoded}" if given else "")

    def redirect(self, path: str, /, **query: object) -> Response:
        """Redirect to a page."""
        return RedirectResponse(self.url(path, **query), HTTPStatus.SEE_OTHER)

    def url_with(self, **changes: object) -> str:
        """Return the address of this page with some other parameters."""
        return self.url(self.path, **{**self.request.query_params, **changes})

    def live_script(self, seconds: int) -> Markup:
        """Return the element that makes the page update itself, unless that has been paused."""
        if self.query("paused"):
            return Markup()
        self.is_live = True
        digest = live_updates.script_hash()
        element = Markup('<script src="{}" integrity="{}" data-seconds="{}" defer></script>')
        # With the hash in the address, a browser does not use the script of an earlier release.
        return element.format(self.url("/live.js", hash=digest), digest, seconds)

    def render(self, template: str, /, **values: object) -> Response:
        """Render a page."""
        page = _templates().get_template(f"{template}.html")
        return HTMLResponse(page.render(visit=self, url=self.url, **values))

    def render_form(self, template: str, /, **values: object) -> Response:
        """Render a page with a POST form, and set the cookie that holds its CSRF token."""
        token = security.csrf_token(self.request)
        response = self.render(template, csrf=token, **values)
        security.set_cookie(self.request, response, security.CSRF_COOKIE, token)
        return response

    def error(self, status: int, problem: str) -> Response:
        """Render an error page."""
        title = responses.get(status, "Error")
        response = self.render("error", title=title, status=status, problem=problem)
        response.status_code = int(status)
        return response

    def _time(self, name: str) -> dt.datetime | None:
        if not (value := self.query(name)):
            return None
        try:
            return parse_instant(value, is_end=name == "until")
        except ValueError, OverflowError:
            problem = f"{name} must be a time such as 2026-03-14T15:09, got {short_repr(value)}"
            raise bad_request(problem) from None
