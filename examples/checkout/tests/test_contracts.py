"""The events against their lock file."""

from pathlib import Path

import pytest

from pragmatic_ddd_cli import main


@pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")
def test_the_events_match_the_lock_file() -> None:
    lock_file = Path(__file__).parent.parent / "events.lock.json"
    app = "examples.checkout.composition_root:create_app"

    assert main(["events", "check", "--strict", "--file", str(lock_file), "--app", app]) == 0
