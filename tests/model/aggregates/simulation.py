"""Random commands, refusals, rollbacks, plain sessions and handler retries on one order.

Each step is a coroutine, so that it serves both kinds of engine. On a sync one, it never suspends.
"""

import contextlib
import datetime as dt
import inspect
import itertools
import random

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem
from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_app import (
    Application,
    AsyncCommandExecutor,
    AsyncUnitOfWork,
    Job,
    Router,
    commands_in,
)
from pragmatic_ddd_pytest import OutboxTester
from tests.model.aggregates.orders import (
    KINDS,
    Address,
    Base,
    OrderChanged,
    PureOrder,
    PureOrders,
    state_after,
)

_REFUSAL = EntityRule(RuleItem(MessageCode("refused", "always refused"), lambda _: False))


class WorkJob(Job, name="model.work"):
    pass


class SessionJob(Job, name="model.session"):
    pass


class PlannedError(Exception):
    pass


class Simulation:
    """Keeps in ``expected`` the changes that must be stored if the open transaction commits."""

    def __init__(self, engine, order_class, seed):
        self.is_async = isinstance(engine, AsyncEngine)
        self.order_class = order_class
        self.order_id = f"{engine.driver}-{seed}"
        self.random = random.Random(seed)
        self.texts = (f"{self.order_id}-{number:05}" for number in itertools.count())
        self.app = Application.service(
            "shop",
            engine,
            metadata=Base.metadata,
            events=[OrderChanged],
            routers=[self._router()],
        )
        executor = AsyncCommandExecutor if self.is_async else CommandExecutor
        self.commands = executor(self.app.unit_of_work)
        self.expected = []
        self.failures_left = 0
        self.tester = None

    async def run(self, step_count):
        steps = [self._commands, self._commit, self._rollback, self._handler, self._plain_session]
        with OutboxTester(self.app) as self.tester:
            await self._create()
            for number in range(step_count):
                step = self.random.choice(steps)
                await step()
                await self._check(f"step {number}, {step.__name__}")

    async def _check(self, step):
        events = await self._call_tester("committed")
        stored = [(event.kind, event.text) for event in events]
        positions = [(event.aggregate_version, event.event_index) for event in events]
        async with _entered(self.app.unit_of_work()) as work:
            order = await self._load(work)
            assert order.state() == state_after(stored), step
            assert order.version >= positions[-1][0], step
        assert stored == self.expected, step
        assert positions == sorted(set(positions)), step

    async def _create(self):
        order = self.order_class(
            id=self.order_id, details={"tags": []}, address=Address("", ""), lines=[]
        )
        while await self._command(self.commands, order) is None:
            assert order.state() == state_after([])

    async def _commands(self):
        """Run commands, each on the detached order that an earlier one has returned."""
        order = None
        for _ in range(3):
            order = await self._command(self.commands, order) or order
            assert order is None or order.state() == state_after(self.expected)

    async def _commit(self):
        async with _entered(self.app.unit_of_work()) as work:
            await self._edit(work)
            await _result(work.commit())

    async def _rollback(self):
        with self._undone():
            async with _entered(self.app.unit_of_work()) as work:
                await self._edit(work)
                await _result(work.rollback())

    async def _plain_session(self):
        """Run several transactions in one session, which may keep the order between them."""
        if self.order_class is PureOrder:
            return  # only a unit of work stores an aggregate that is not mapped
        async with _entered(self.app.session()) as session:
            for _ in range(self.random.randint(1, 3)):
                if self.random.random() < 0.3:
                    with self._undone():
                        await self._edit_plainly(session)
                        await _result(session.rollback())
                else:
                    await self._edit_plainly(session)
                    await _result(session.commit())

    async def _edit_plainly(self, session):
        for _ in range(self.random.randint(1, 3)):
            order = await _result(session.get(self.order_class, self.order_id))
            await _call(session, self._change, order)
            if self.random.random() < 0.5:
                await _result(session.flush())

    async def _handler(self):
        self.failures_left = self.random.randrange(3)
        retry_count = len(self.tester.retries) + self.failures_left
        job = self.random.choice([WorkJob, SessionJob])()
        await self._call_tester("deliver", job, raise_errors=False)
        await self._call_tester("advance", dt.timedelta(hours=1), raise_errors=False)
        assert len(self.tester.retries) == retry_count, self.tester.retries[-1:]

    async def _attempt(self, edit):
        if not self.failures_left:
            await edit()
            return
        with self._undone():
            await edit()
        self.failures_left -= 1
        raise PlannedError

    async def _edit(self, work):
        for _ in range(self.random.randint(1, 3)):
            if self.random.random() < 0.4:
                await self._command(commands_in(work))
                continue
            order = await self._load(work)
            self._change(order)
            if self.random.random() < 0.5:
                await _result(work.session.flush())
                self._change(order)
            if self.order_class is PureOrder:
                await _call(work.session, PureOrders(work).save, order)

    async def _edit_in_session(self, session):
        if self.order_class is not PureOrder:
            order = await _result(session.get(self.order_class, self.order_id))
            await _call(session, self._change, order)
        await self._command(commands_in(session))

    async def _command(self, commands, order=None):
        """Run a command with a random outcome, and return the order if it was accepted."""

        def load(work):
            if self.order_class is not PureOrder:
                return order or work.get(self.order_class, self.order_id)
            orders = PureOrders(work)
            loaded = order or orders.find_by_id(self.order_id)
            work.register(loaded, repository=orders)
            return loaded

        def fail(changed):
            self._change(changed)
            raise PlannedError

        outcome = self.random.choice(["accepted", "accepted", "refused", "failed", "dry run"])
        if outcome == "accepted":
            return await _result(commands.execute(load, self._change))
        with self._undone():
            if outcome == "refused":
                with pytest.raises(BrokenRuleAggregateError):
                    await _result(commands.execute(load, self._change, rule=_REFUSAL))
            elif outcome == "failed":
                with pytest.raises(PlannedError):
                    await _result(commands.execute(load, fail))
            else:
                await _result(commands.try_execute(load, self._change))
        return None

    def _change(self, order):
        for kind in self.random.choices(KINDS, k=self.random.randint(1, 3)):
            text = next(self.texts)
            order.change(kind, text)
            self.expected.append((kind, text))

    async def _load(self, work):
        if self.order_class is PureOrder:
            return await _call(work.session, PureOrders(work).find_by_id, self.order_id)
        return await _result(work.get(self.order_class, self.order_id))

    @contextlib.contextmanager
    def _undone(self):
        count = len(self.expected)
        yield
        del self.expected[count:]

    async def _call_tester(self, name, *arguments, **options):
        method = getattr(self.tester, f"{name}_async" if self.is_async else name)
        return await _result(method(*arguments, **options))

    def _router(self):
        async def in_async_work(_: WorkJob, work: AsyncUnitOfWork):
            await self._attempt(lambda: self._edit(work))

        async def in_async_session(_: SessionJob, session: AsyncSession):
            await self._attempt(lambda: self._edit_in_session(session))

        def in_work(job: WorkJob, work: IUnitOfWork):
            run_without_loop(in_async_work(job, work))

        def in_session(job: SessionJob, session: Session):
            run_without_loop(in_async_session(job, session))

        router = Router()
        router.subscriber("work")(in_async_work if self.is_async else in_work)
        router.subscriber("session")(in_async_session if self.is_async else in_session)
        return router


def run_without_loop(coroutine):
    """Run a coroutine that never suspends."""
    with pytest.raises(StopIteration):
        coroutine.send(None)


async def _result(value):
    return await value if inspect.isawaitable(value) else value


async def _call(session, function, argument):
    if isinstance(session, AsyncSession):
        return await session.run_sync(lambda _: function(argument))
    return function(argument)


@contextlib.asynccontextmanager
async def _entered(work):
    if isinstance(work, AsyncUnitOfWork | AsyncSession):
        async with work:
            yield work
    else:
        with work:
            yield work
