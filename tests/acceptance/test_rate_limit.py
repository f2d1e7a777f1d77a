"""Three processes stay within a rate limit with a burst, while one of them is killed."""

import datetime as dt

import pytest

from pragmatic_ddd_app import RateLimit
from tests.acceptance.rate_limit import highest_count, measure
from tests.support.databases import EVERY_DATABASE, own_database

# A long period lets a call start long after its turn, as it does on a slow machine.
LIMIT = RateLimit(30, per=dt.timedelta(seconds=5), burst=15)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("database_name", EVERY_DATABASE)
def test_no_period_has_more_starts_than_the_limit(database_name, tmp_path):
    with own_database(database_name, tmp_path) as url:
        starts, killed_at = measure(url, LIMIT, 14, tmp_path / "calls")

    highest = highest_count(starts, LIMIT)
    print(f"{database_name}: at most {highest} starts in a period")
    steady_calls = LIMIT.calls - LIMIT.burst + 1
    assert steady_calls + 1 < highest <= LIMIT.calls
    assert starts[-1] > killed_at + 1
