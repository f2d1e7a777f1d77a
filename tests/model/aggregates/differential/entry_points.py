"""Runs a program in each kind of transaction.

With an async engine, all of this runs in a greenlet, as in ``AsyncSession.run_sync``. The same
statements therefore serve both kinds of engine.
"""

import contextlib
import inspect

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import StaleDataError
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_app import Application, AsyncUnitOfWork, Job, Retry, Router
from pragmatic_ddd_pytest import OutboxTester
from tests.model.aggregates.differential.operations import run_operations
from tests.model.aggregates.differential.program import Program
from tests.model.aggregates.differential.styles import OrderTouched


class RunProgram(Job, name="model.run-program"):
    pass


class Service:
    """An application. Each entry point calls ``body(work, session)`` and commits."""

    def __init__(self, engine):
        self.is_async = isinstance(engine, AsyncEngine)
        self.metadata = sa.MetaData()
        self.app = Application.service(
            "model", engine, metadata=self.metadata, events=[OrderTouched], routers=[self._router()]
        )
        self._tester = None
        self._handler_body = None

    def __enter__(self):
        self._tester = OutboxTester(self.app)
        return self

    def __exit__(self, *_):
        self._tester.close()

    def execute(self, body):
        def command(_: None, work: IUnitOfWork, session: Session):
            return body(work, session)

        async def async_command(_: None, work: AsyncUnitOfWork, session: AsyncSession):
            return await greenlet_spawn(body, _BlockingWork(work), session.sync_session)

        return _wait(self.app.execute(async_command if self.is_async else command, None))

    def unit_of_work(self, body):
        with self._entered(self.app.unit_of_work()) as work:
            body(_BlockingWork(work), _sync_session(work.session))
            _wait(work.commit())

    def session(self, body):
        with self._entered(self.app.session()) as session:
            try:
                body(None, _sync_session(session))
            except ConcurrencyError:
                _wait(session.rollback())  # closing would report the discarded events
                raise
            _wait(session.commit())

    def handler(self, body):
        self._handler_body = body
        deliver = self._tester.deliver_async if self.is_async else self._tester.deliver
        _wait(deliver(RunProgram()))

    @contextlib.contextmanager
    def _entered(self, manager):
        with contextlib.ExitStack() as stack:
            if self.is_async:
                await_only(manager.__aenter__())
                stack.push(lambda *failure: await_only(manager.__aexit__(*failure)))
            else:
                stack.enter_context(manager)
            yield manager

    def _router(self):
        def handle(_: RunProgram, session: Session):
            self._handler_body(None, session)

        async def handle_async(_: RunProgram, session: AsyncSession):
            await greenlet_spawn(self._handler_body, None, session.sync_session)

        router = Router()
        subscribe = router.subscriber("program", retry=Retry(attempts=1))
        subscribe(handle_async if self.is_async else handle)
        return router


class Command:
    """Runs a scenario to its end, with a new program for each attempt.

    Attributes:
        before: The rows before the command, including the rival's change.
        program: The last attempt.
        decision: What the rule demands of its commit, if it got that far.
        error: What the caller has received, if the command has failed.
    """

    def __init__(self, scenario, service, rows):
        self.scenario = scenario
        self.service = service
        self.rows = rows
        self.before = rows.read()
        self.program = None
        self.decision = None
        self.error = None
        self.has_met_rival = False

    def run(self):
        try:
            match self.scenario.entry_point:
                case "detached":
                    self._edit_detached()
                case "execute":
                    self.service.execute(self._attempt)
                case entry_point:
                    self._retry_once(getattr(self.service, entry_point))
        except Exception as error:  # noqa: BLE001  # the verdict reports it
            self.error = error

    def _retry_once(self, entry_point):
        try:
            entry_point(self._attempt)
        except ConcurrencyError, StaleDataError:
            if not self.has_met_rival:
                raise
            entry_point(self._attempt)

    def _attempt(self, work, session):
        program = self._start_program(work, session)
        if self.scenario.more_orders:
            query = 'sa.select(Order).where(Order.id.startswith("batch"))'
            program.run_on_mapped(f"batch = session.scalars({query}).all()")
        meets_rival = self.scenario.has_rival and not self.has_met_rival
        # On SQLite, a rival would wait for the lock that this transaction may hold.
        is_rival_simulated = self.rows.engine.name == "sqlite"
        if meets_rival and not is_rival_simulated:
            self._let_rival_commit()
        run_operations(program)
        if meets_rival and is_rival_simulated:
            self.has_met_rival = True
            raise ConcurrencyError("a simulated rival has won")
        self.decision = program.decide()

    def _edit_detached(self):
        def load(work, session):
            program = self._start_program(work, session)
            program.load("b")
            return program.mapped["a"], program.mapped["b"]

        def save(work, session):
            program.use(work, session)
            for variable in program.state.roots:
                if variable in program.mapped:
                    program.run_on_mapped(f"work.add({variable})")

        self.service.execute(load)
        program = self.program
        program.use(work=None, session=None)
        program.log("# That command returns a and b, which are now detached.")
        run_operations(program)
        if self.scenario.has_rival:
            self._let_rival_commit()
        self.decision = program.decide()
        program.log("# In each attempt of a second command:")
        self.service.execute(save)

    def _start_program(self, work, session):
        self.program = Program(self.scenario, self.before.orders, self.service.execute)
        self.program.use(work, session)
        self.decision = None
        if self.has_met_rival:
            self.program.log("# An earlier attempt has lost to a rival.")
        self.program.load("a")
        return self.program

    def _let_rival_commit(self):
        self.program.log("# A rival advances the version of a.")
        self.rows.advance_version("a")
        self.before.versions["a"] += 1
        self.has_met_rival = True


@attrs.frozen
class _BlockingWork:
    work: IUnitOfWork | AsyncUnitOfWork

    def __getattr__(self, name):
        return lambda *arguments: _wait(getattr(self.work, name)(*arguments))


def _sync_session(session):
    return session.sync_session if isinstance(session, AsyncSession) else session


def _wait(result):
    return await_only(result) if inspect.isawaitable(result) else result
