"""No step of a job without a queue row reads more because other such jobs wait or run."""

import itertools

import attrs
import pytest

from tests.adapters.sqlalchemy.size.read_counter import ReadCounter
from tests.support.databases import is_mysql
from tests.support.durable.committed_jobs import SHIP_JOBS, a_job, claim_jobs, commit_jobs
from tests.support.durable.service import Base, on_servers
from tests.support.durable.store_steps import finish

_SMALL = 200
_LARGE = 2_000
# A scan reads every added row. Deeper indexes stay below this share of them.
_TOLERATED_SHARE = 0.5


def _reads(store, engine, counter, job):
    reads = {}

    def count(name, step):
        before = counter.total()
        result = step()
        reads[name] = counter.total() - before
        return result

    count("a commit", lambda: commit_jobs(engine, [job]))
    succeeding, renewed = count("the first claim", lambda: claim_jobs(store, limit=2))
    count("a success", lambda: finish(store, [succeeding]))
    count("a renewal", lambda: store.renew([renewed]))
    count("a release without a call", lambda: store.release([renewed]))
    count("a claim of its older queue", lambda: claim_jobs(store, limit=1))
    count("a claim with a session", lambda: claim_jobs(store, limit=1, marks_deliveries=True))
    return reads


@on_servers
def test_reads_do_not_grow(new_store, engine):
    """The tables have no statistics, as after a sudden backlog."""
    if engine.name == "postgresql":
        with engine.begin() as connection:  # autovacuum's own reads would be counted
            for name in Base.metadata.tables:
                connection.exec_driver_sql(f"ALTER TABLE {name} SET (autovacuum_enabled = off)")
    elif is_mysql():
        pytest.skip("MySQL lacks the counter Rows_read")
    jobs = map(a_job, itertools.count(1))
    measured = []
    with ReadCounter(engine).listening() as counter:
        store = new_store(engine)
        store.register([SHIP_JOBS, attrs.evolve(SHIP_JOBS, subscriber="mail")])
        for added in (_SMALL, _LARGE - _SMALL):
            commit_jobs(engine, list(itertools.islice(jobs, added)))
            assert claim_jobs(store, "mail", limit=added)
            measured.append(_reads(store, engine, counter, next(jobs)))
    small, large = measured

    tolerance = _TOLERATED_SHARE * (_LARGE - _SMALL)
    assert [name for name in small if large[name] - small[name] > tolerance] == [], measured
