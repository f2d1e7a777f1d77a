"""The pages of sagas: the instances by type and age, and one instance."""

import datetime as dt
import json
from collections.abc import Callable
from http import HTTPStatus

import attrs
from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.ports.timers import SagaStatus
from pragmatic_ddd_console.rendering import Routes, Visit, checking_input
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import SagaOperations, SagaPage

_TABS = {"unfinished": (), "failing": (), **{status.lower(): (status,) for status in SagaStatus}}
_AGES = {
    "5min": dt.timedelta(minutes=5),
    "1h": dt.timedelta(hours=1),
    "1d": dt.timedelta(days=1),
    "7d": dt.timedelta(days=7),
}


@attrs.frozen
class SagaPages:
    """The pages of one outbox's sagas."""

    operations: SagaOperations | None
    now: Callable[[], dt.datetime]
    workers: Workers

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        return {
            ("GET", "/sagas"): self.workers.page(self._list),
            ("GET", "/saga"): self.workers.page(self._instance),
        }

    def _list(self, visit: Visit) -> Response:
        tab, age = visit.choice("status", _TABS) or "unfinished", visit.choice("age", _AGES)
        if self.operations is None:
            return visit.render("sagas", sagas=[])
        sagas = self.operations.summary()
        if key := visit.query("key").strip():
            names = [saga.name for saga in sagas if visit.query("type") in ("", saga.name)]
            found = [self.operations.find(name, key) for name in names]
            entries = tuple(detail.entry for detail in found if detail is not None)
            page = SagaPage(entries=entries, next_after=None)
            return visit.render("sagas", sagas=sagas, page=page, tab=tab, age=age)
        with checking_input():
            page = self.operations.search(
                visit.query("type") or None,
                statuses=_TABS[tab],
                failing=tab == "failing",
                older_than=_AGES.get(age or ""),
                after=visit.query("after") or None,
            )
        choices = {"tab": tab, "tabs": _TABS, "age": age, "ages": _AGES}
        return visit.render("sagas", sagas=sagas, page=page, **choices)

    def _instance(self, visit: Visit) -> Response:
        name, key = visit.query("type"), visit.query("key")
        if self.operations is None or (detail := self.operations.find(name, key)) is None:
            problem = f"Saga {short_repr(name)} has no instance {short_repr(key)}."
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        state = json.dumps(detail.state, ensure_ascii=False).encode(errors="backslashreplace")
        return visit.render("saga", detail=detail, state=state, now=self.now())
