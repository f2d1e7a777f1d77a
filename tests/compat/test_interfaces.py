"""The last release's commands, flags, settings and routes exist, or UPGRADING.md removes them."""

import pytest

from tests.compat.announcements import removing, unannounced, upgrade_steps
from tests.compat.interfaces import from_text, incompatibilities, interfaces, packages_of
from tests.compat.sample import LAST_RELEASE, RELEASED
from tests.support.script import ROOT


def test_released_flags_settings_and_routes_still_exist():
    released = from_text((RELEASED / LAST_RELEASE / "interfaces.txt").read_text())

    breaks = incompatibilities(released, interfaces(packages_of(ROOT)))

    assert "--app=" in released["pragmatic-ddd run"]
    assert unannounced(breaks, upgrade_steps()) == []


@pytest.mark.parametrize(
    ("current", "problems"),
    [
        ("skip: !--by --by= --yes --json\nlist: !--app --app=", []),
        ("skip: --by= --yes", []),
        ("skip: !--by --by=", ["skip: --yes was removed"]),
        ("skip: !--by --by= --yes=", ["skip: --yes was removed"]),
        ("skip: !--by --by= --yes !--reason --reason=", ["skip: --reason became required"]),
        ("list: --app=", ["skip was removed"]),
    ],
)
def test_interface_changes_are_classified(current, problems):
    released = from_text("skip: !--by --by= --yes")

    assert unannounced(incompatibilities(released, from_text(current)), set()) == problems


@pytest.mark.parametrize(
    ("released", "cell", "is_announced"),
    [
        ("pragmatic-ddd purge: --inbox", "`pragmatic-ddd purge --inbox`", True),
        ("pragmatic-ddd purge: --yes", "`pragmatic-ddd purge --inbox`", False),
        ("pragmatic-ddd purge: --inbox", "`--inbox`", False),
        ("pragmatic-ddd skip: --yes", "`pragmatic-ddd skip`", True),
        ("pragmatic-ddd skip: --yes", "The commands `skip` and `pragmatic-ddd`", False),
        ("python -m pragmatic_ddd_relay skip: --by=", "The package `pragmatic_ddd_relay`", True),
        ("settings of InboxConfig: inbox.retention", "The setting `inbox.retention`", True),
        ("settings of InboxConfig: inbox.retention inbox.namespace", "`inbox.retention`", False),
        ("routes of the console: GET:/failed", "`GET /failed`", True),
        ("routes of the console: GET:/failed", "`failed`", False),
    ],
)
def test_a_removal_must_be_announced_by_its_full_name(released, cell, is_announced):
    breaks = list(incompatibilities(from_text(released), from_text("pragmatic-ddd purge:")))

    assert breaks
    assert (unannounced(breaks, removing(cell)) == []) == is_announced
