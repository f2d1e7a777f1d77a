"""Every released command, flag, setting key and route still exists."""

import pytest

from tests.compat.interfaces import from_text, incompatibilities, interfaces, packages_of
from tests.compat.sample import RELEASED, RELEASES
from tests.support.script import ROOT


@pytest.mark.parametrize("release", RELEASES)
def test_released_flags_settings_and_routes_still_exist(release):
    released = from_text((RELEASED / release / "interfaces.txt").read_text())

    assert "--app=" in released["python -m pragmatic_ddd_relay run"]
    assert list(incompatibilities(released, interfaces(packages_of(ROOT)))) == []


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

    assert list(incompatibilities(released, from_text(current))) == problems
