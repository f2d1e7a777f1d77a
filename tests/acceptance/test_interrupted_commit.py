"""A sample of the ``interrupted_commit`` part of ``make faults``."""

import pytest

from tests.acceptance.faults.interrupted_commit import run_on
from tests.support.databases import EVERY_DATABASE


@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.extended
def test_an_interrupted_commit_stores_both_change_and_event_or_neither(database, tmp_path):
    figures = run_on(database, step=101, folder=tmp_path)

    assert (figures["lost"], figures["phantoms"]) == (0, 0), figures["failed_at"]
    assert 0 < figures["committed"] < figures["runs"]
