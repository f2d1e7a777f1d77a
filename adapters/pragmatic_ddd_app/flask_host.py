"""What the library reads from Flask and Flask-SQLAlchemy. It imports neither."""

import collections
import sys
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import scoped_session

from pragmatic_ddd_sqlalchemy.session.commit.attachment import hold_outbox_elsewhere

_HOLDERS = "pragmatic_ddd.outboxes"  # a key in ``Flask.extensions``

# A script may keep only the engine of the app that it has created.
_latest_holder: collections.deque[object] = collections.deque(maxlen=1)


def uses_flask_sqlalchemy() -> bool:
    """Return whether the program has imported Flask-SQLAlchemy."""
    return "flask_sqlalchemy" in sys.modules


def flask_session() -> scoped_session[Any] | None:
    """Return ``db.session`` of the current Flask app, if there is one."""
    scoped = getattr(_current_extension(), "session", None)
    return scoped if isinstance(scoped, scoped_session) else None


def is_flask_test_or_command() -> bool:
    """Return whether this is a test of a Flask app, or runs in one outside a request."""
    web = _current_app()
    return web is not None and (web.testing or not sys.modules["flask"].has_request_context())


def flask_engines() -> list[sa.Engine]:
    """Return the engines of the current Flask app, if there is one."""
    return list(getattr(_current_extension(), "engines", {}).values())


def let_flask_app_own_outbox(engine: sa.Engine) -> object:
    """Keep an engine of the current app from keeping that app alive. Keep the result.

    Flask-SQLAlchemy holds an engine until its app is freed. The engine's outbox leads to the
    middleware, which usually refers to that app, so neither would ever be freed.
    """
    if engine not in flask_engines():
        return None
    holder = hold_outbox_elsewhere(engine)
    _current_app().extensions.setdefault(_HOLDERS, {})[engine] = holder
    _latest_holder.append(holder)
    return holder


def _current_app() -> Any:  # noqa: ANN401  # Flask is optional
    flask = sys.modules.get("flask")
    # Another thread may still be importing it.
    has_context = getattr(flask, "has_app_context", None)
    return flask.current_app if flask and has_context and has_context() else None


def _current_extension() -> object:
    web = _current_app()
    return None if web is None else web.extensions.get("sqlalchemy")
