"""Defers work until a session first needs a connection."""

import functools
from collections.abc import Callable
from contextvars import ContextVar

import attrs
from sqlalchemy.orm import Session

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.handler_transaction.commit_savepoints import ALLOW_COMMIT_ADVICE
from pragmatic_ddd_sqlalchemy.instrumentation.methods import OverriddenMethod, override_methods
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await

# No event precedes a checkout, but each goes through one of the first two. The third creates
# savepoints, whose rollback must not undo the deferred work.
_METHODS: tuple[OverriddenMethod, ...] = ("get_bind", "connection", "begin")

_preparing: ContextVar[object] = ContextVar("preparing", default=None)


def on_first_use(
    session: Session, prepare: Callable[[], object], block: Callable[[], None], *, is_async: bool
) -> None:
    """Call ``block``, and call ``prepare`` before it first uses the session, or else afterwards.

    If that fails, so does every later use, and the block as a whole, even if it catches the error.
    """
    transaction = session.begin()  # it connects to nothing

    def check_and_prepare() -> None:
        if session.get_transaction() is not transaction:  # its pending changes are lost
            raise UnitOfWorkError(
                "the handler must not commit, roll back or close its session: its changes are "
                f"committed when it returns. {ALLOW_COMMIT_ADVICE}"
            )
        prepare()

    first_use = _FirstUse(check_and_prepare, is_async)
    overrides: dict[OverriddenMethod, Callable[..., object]] = {}
    for name in _METHODS:
        overrides[name] = functools.partial(first_use.call, getattr(session, name))
    refusals: list[Exception] = []
    overrides["begin"] = functools.partial(_begin_savepoint, overrides["begin"], refusals)
    restore_methods = override_methods(session, overrides)
    try:
        block()
        first_use.ensure()
    except Exception as error:
        # A handler can recover from a refused begin(), so an unrelated failure is still retried.
        call = current_call.get()
        for refusal in refusals:
            if call is not None and refusal in (error, error.__cause__, error.__context__):
                call.transaction.note_refused_commit(refusal)
        if not isinstance(first_use.failure, Exception):
            raise
    finally:
        restore_methods()
    if first_use.failure is not None:
        raise first_use.failure


def _begin_savepoint(
    begin: Callable[..., object],
    refusals: list[Exception],
    nested: bool = False,  # noqa: FBT001, FBT002  # Session.begin's signature
) -> object:
    if not nested:
        refusal = UnitOfWorkError(
            "the handler must not begin a transaction: remove session.begin(), because its changes "
            f"are committed when it returns. {ALLOW_COMMIT_ADVICE}"
        )
        refusals.append(refusal)
        raise refusal
    return begin(nested=True)


@attrs.define(eq=False)
class _FirstUse:
    prepare: Callable[[], object]
    is_async: bool
    failure: BaseException | None = None
    _has_begun: bool = False
    _is_prepared: bool = False

    def call(self, method: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        is_needed = not self._is_prepared and _preparing.get() is not self
        if is_needed and (can_await() or not self.is_async):  # AsyncSession.get_bind cannot connect
            self.ensure()
        return method(*args, **kwargs)

    def ensure(self) -> None:
        if self.failure is not None:
            raise self.failure
        if self._is_prepared:
            return
        if self._has_begun:
            raise UnitOfWorkError("a handler's session cannot be used concurrently")
        self._has_begun, token = True, _preparing.set(self)
        try:
            self.prepare()
        except BaseException as error:
            self.failure = error
            raise
        finally:
            _preparing.reset(token)
        self._is_prepared = True
