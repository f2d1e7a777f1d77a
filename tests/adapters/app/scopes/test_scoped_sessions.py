"""A scoped session in a handler, with and without ``SessionScope``."""

import collections
import contextlib
import datetime as dt
import queue
import secrets
import threading

import pytest
import redis
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.errors import ClaimLostError, SubscriptionError
from pragmatic_ddd_app import MessageContext, Retry, RetryLater, SessionScope, enqueue
from tests.adapters.app.scopes.host import Note, Write, on_every_database, sync_only
from tests.support import servers
from tests.support.databases import EVERY_DATABASE
from tests.support.waiting import eventually


def declare_two_steps(host):
    @host.task
    def write(job: Write, context: MessageContext):
        host.session.add(Note(text=f"committed {context.attempt}"))
        host.session.commit()
        host.session.add(Note(text=f"rest {context.attempt}"))
        host.session.flush()
        if context.attempt == 1:
            enqueue(host.session, Write())
            raise ValueError("halfway")


@on_every_database
@pytest.mark.parametrize("runner", ["deliver", pytest.param("work", marks=pytest.mark.slow)])
def test_commits_are_real_and_the_rest_follows_the_outcome(host, runner, caplog):
    declare_two_steps(host)

    getattr(host, runner)(middleware=[SessionScope(host.scoped)])

    assert host.notes() == ["committed 1", "committed 2", "rest 2"]
    assert [line for line in caplog.messages if "halfway" not in line] == []


@sync_only
@pytest.mark.service("redis")
def test_session_scope_works_with_a_broker(host):
    declare_two_steps(host)
    topic = f"scopes-{secrets.token_hex(6)}"
    app = host.create(
        middleware=[SessionScope(host.scoped)], broker=servers.redis_url(), topic=topic
    )
    try:
        with app:
            host.store()
            eventually(lambda: "rest 2" in host.notes())
    finally:
        with redis.Redis.from_url(servers.redis_url()) as client:
            for key in client.scan_iter(f"*{topic}*", count=1000):
                client.delete(key)

    assert host.notes() == ["committed 1", "committed 2", "rest 2"]


def test_a_session_parameter_is_the_scoped_session_and_cannot_commit(host):
    @host.task
    def write(job: Write, session: host.session_class):
        assert host.scoped() is session
        host.session.add(Note(text=job.text))
        if job.text == "commits":
            host.session.commit()

    (error,) = host.deliver("commits", "returns", middleware=[SessionScope(host.scoped)])

    assert "must not commit" in error
    assert host.notes() == ["returns"]


@sync_only
def test_an_invalid_result_commits_nothing(host):
    @host.task
    def write(job: Write):
        host.session.add(Note(text=job.text))
        return RetryLater(dt.timedelta(0))

    assert host.deliver(middleware=[SessionScope(host.scoped)])
    assert host.notes() == []


@pytest.mark.parametrize("url", EVERY_DATABASE[1:2], indirect=True)
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_caught_error_that_aborted_the_transaction_fails_the_attempt(host, is_replaced):
    @host.task
    def write(job: Write):
        if is_replaced:
            host.scoped.registry.clear()  # as remove() does
        host.session.execute(sa.insert(Note).values(text="lost"))
        with contextlib.suppress(sa.exc.IntegrityError):
            host.session.execute(sa.insert(Note).values(text="lost"))

    assert host.deliver(middleware=[SessionScope(host.scoped)])


def commit_after_remove(host):
    host.scoped.remove()
    host.session.add(Note(text="replaced"))
    host.session.commit()


def commit_after_rollback(host):
    host.session.rollback()
    host.session.execute(sa.insert(Note).values(text="executed"))
    host.session.execute(sa.text("COMMIT"))


@sync_only
@pytest.mark.parametrize(
    "late",
    [
        lambda host: None,
        lambda host: host.session.commit(),
        commit_after_remove,
        commit_after_rollback,
    ],
)
def test_a_handler_commits_nothing_after_its_timeout(host, late):
    may_return = threading.Event()
    has_ended = threading.Event()

    @contextlib.contextmanager
    def note_end(context):
        try:
            yield
        finally:
            has_ended.set()

    @host.router.subscriber("slow", timeout=dt.timedelta(milliseconds=50), retry=Retry(attempts=1))
    def write(job: Write):
        host.session.add(Note(text="late"))
        may_return.wait(60)
        late(host)

    with host.create(middleware=[note_end, SessionScope(host.scoped)]) as app:
        host.store()
        app.wait_until_idle(dt.timedelta(minutes=1))
        may_return.set()
        assert has_ended.wait(60)

    with host.engine.begin():
        pass  # this would commit what the pooled connection still has
    assert host.notes() == []


@sync_only
def test_a_timeout_stops_autocommit_writes_but_not_the_handlers_own_session(host):
    has_ended = threading.Event()

    @host.router.subscriber("slow", timeout=dt.timedelta(milliseconds=50), retry=Retry(attempts=1))
    def write(job: Write):
        host.session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        eventually(lambda: current_call.get().interruption)
        try:
            host.session.execute(sa.insert(Note).values(text="late"))
        except ClaimLostError:
            with host.app.session() as session, session.begin():
                session.add(Note(text="timed out"))
        finally:
            has_ended.set()

    with host.create(middleware=[SessionScope(host.scoped)]):
        host.store()
        assert has_ended.wait(60)

    assert host.notes() == ["timed out"]


@sync_only
def test_a_commit_whose_flush_outlasts_the_timeout_stores_nothing(host):
    errors = queue.Queue()

    def wait_for_timeout(*_):
        eventually(lambda: current_call.get().interruption)

    @host.router.subscriber("slow", timeout=dt.timedelta(milliseconds=50), retry=Retry(attempts=1))
    def write(job: Write):
        host.session.add(Note(text="late"))
        sa.event.listen(host.session, "before_flush", wait_for_timeout)
        try:
            host.session.commit()
        except ClaimLostError as error:
            errors.put(error)

    with host.create(middleware=[SessionScope(host.scoped)]):
        host.store()
        assert "did not finish" in str(errors.get(timeout=60))

    assert host.notes() == []


@sync_only
def test_a_session_scope_that_does_not_fit_is_rejected(host):
    with pytest.raises(TypeError, match="takes a scoped_session"):
        SessionScope(host.scoped.session_factory)

    @host.task
    def write(job: Write, session: orm.Session): ...

    other = SessionScope(orm.scoped_session(orm.sessionmaker(host.observer)))
    with pytest.raises(SubscriptionError, match="another factory"):
        host.create(middleware=[other]).start()


@sync_only
def test_async_handlers_cannot_share_a_thread_local_session(host):
    @host.router.subscriber("write")
    async def write(job: Write): ...

    with pytest.raises(SubscriptionError, match="thread-local"):
        host.deliver(middleware=[SessionScope(host.scoped)])


@pytest.mark.parametrize("runner", ["deliver", "work"])
def test_without_it_leftovers_fail_the_attempt_and_are_never_committed(host, runner):
    calls = collections.Counter()

    @host.task
    def write(job: Write):
        calls[job.text] += 1
        if job.text == "executes":
            host.session.execute(sa.text("INSERT INTO notes VALUES ('executes')"))
        elif job.text == "reads":
            host.session.get(Note, "missing")
        else:
            host.session.add(Note(text=job.text))
        if job.text == "fails":
            raise ValueError
        if job.text in ("commit", "rollback"):
            getattr(host.session, job.text)()

    getattr(host, runner)("rollback", "reads", "adds", "executes", "fails", "commit")

    assert host.notes() == ["commit"]
    assert {text for text, count in calls.items() if count == 2} == {"adds", "executes", "fails"}


@on_every_database
def test_leftovers_fail_a_handler_before_its_own_session_commits(host):
    @host.task
    def write(job: Write, session: host.session_class):
        session.add(Note(text="own"))
        host.session.add(Note(text="scoped"))

    (error,) = host.deliver()

    assert "add SessionScope" in error
    assert host.notes() == []


@on_every_database
def test_statements_in_autocommit_are_not_leftovers(host):
    @host.task
    def write(job: Write):
        host.session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        host.session.execute(sa.insert(Note).values(text=job.text))

    assert host.deliver() == []
    assert host.notes() == ["note"]


def test_closing_the_managed_session_with_writes_fails_the_attempt(host):
    @host.task
    def write(job: Write):
        if job.text == "executes":
            host.session.execute(sa.insert(Note).values(text=job.text))
        else:
            host.session.add(Note(text=job.text))
        if job.text in ("commit", "rollback"):
            getattr(host.session, job.text)()
            host.session.get(Note, "missing")
        host.session.close()
        host.scoped.registry.clear()  # as remove() does
        host.session.add(Note(text=f"after {job.text}"))
        host.session.commit()

    errors = host.deliver(
        "adds", "executes", "commit", "rollback", middleware=[SessionScope(host.scoped)]
    )

    assert ["closed the session of SessionScope" in error for error in errors] == [True, True]
    assert host.notes() == ["after commit", "after rollback", "commit"]


@sync_only
def test_a_handler_may_remove_the_managed_session_after_an_error(host):
    @host.task
    def write(job: Write):
        try:
            host.session.add(Note(text="discarded"))
            int(job.text)
        except ValueError:
            host.scoped.remove()
            host.session.add(Note(text="failed"))

    assert host.deliver(middleware=[SessionScope(host.scoped)]) == []
    assert host.notes() == ["failed"]


@sync_only
def test_leftovers_that_middleware_commits_are_not_reported(host, caplog):
    @contextlib.contextmanager
    def commit(context, session=None):
        assert session is None  # an optional parameter keeps its default
        yield
        host.session.commit()

    @host.task
    def write(job: Write):
        host.session.add(Note(text=job.text))

    host.deliver(middleware=[commit])

    assert host.notes() == ["note"]
    assert caplog.messages == []
