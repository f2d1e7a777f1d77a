"""Every released name can still be imported and called with the released arguments."""

import abc

import pytest

from pragmatic_ddd.application.diagnosis import Finding
from pragmatic_ddd_sqlalchemy import operations
from tests.compat.public_api import broken_promises, incompatibilities, members, read_blocks
from tests.compat.sample import RELEASED, RELEASES

# Release 0.2.0 renamed this parameter before results were public. Its snapshot has the new name.
_CHANGED_BY_A_LATER_RELEASE = {
    "0.1.0": [
        (
            "pragmatic_ddd_redis:RedisConfig->confirmation: "
            "shortfall(self, answer) became shortfall(self, reply)"
        )
    ]
}


@pytest.mark.parametrize("release", RELEASES)
def test_released_names_and_signatures_still_work(release):
    blocks = read_blocks(RELEASED / release / "public_api.txt")
    problems = [problem for block in blocks for problem in broken_promises(block)]

    minimum_blocks = {
        "0.1.0": 300,
        "0.2.0": 150,
        "0.3.0": 70,
        "0.4.0": 25,
        "0.5.0": 25,
        "0.6.0": 25,
        "0.7.0": 25,
        "0.8.0": 5,
        "0.9.0": 25,
        "1.0.0rc1": 1,
        "1.0.0rc2": 15,
    }
    assert len(blocks) > minimum_blocks[release]
    assert problems == _CHANGED_BY_A_LATER_RELEASE.get(release, [])


@pytest.mark.parametrize(
    ("current", "is_compatible"),
    [
        (lambda a, b=0, *, c=0: None, True),
        (lambda a=0, b=0, c=0, d=0: None, True),
        (lambda a, b=0: None, False),
        (lambda a, b, *, c=0: None, False),
        (lambda a, c=0, b=0: None, False),
        (lambda b=0, a=0, *, c=0: None, False),
        (lambda a, *, b=0, c=0: None, False),
        (lambda a, /, b=0, *, c=0: None, False),
        (lambda a, b=0, *, c=0, d: None, False),
    ],
)
def test_signature_changes_are_classified(current, is_compatible):
    released = members(lambda a, b=0, *, c=0: None)

    assert (not list(incompatibilities(released, current))) == is_compatible


def test_a_snapshot_omits_what_only_the_library_uses():
    class Relay:
        internals = None

        def __init__(self, store, *, _collaborators=None): ...

    assert list(members(Relay)) == ["<call>(store)"]


@pytest.mark.parametrize("release", RELEASES)
def test_no_release_promises_its_internals(release):
    assert "internals" not in (RELEASED / release / "public_api.txt").read_text().split()


def test_removed_members_and_new_abstract_methods_are_reported():
    class Port(abc.ABC):
        @abc.abstractmethod
        def added(self): ...

    assert list(incompatibilities(["abstract old(self)"], Port)) == [
        "old was removed",
        "added is a new abstract method",
    ]


@pytest.mark.parametrize(
    ("owner", "member"),
    [
        (operations.DeliveryOperations, "skip"),
        (operations.HistoryOperations, "erase"),
        (operations.TimelineDelivery, "status"),
        (Finding, "check"),
    ],
)
def test_removing_a_member_of_a_result_is_reported(monkeypatch, owner, member):
    files = [RELEASED / release / "public_api.txt" for release in RELEASES]
    routed = [block for file in files for block in read_blocks(file) if "Application->" in block]

    monkeypatch.delattr(owner, member)

    problems = [problem for block in routed for problem in broken_promises(block)]
    assert any(problem.endswith(f": {member} was removed") for problem in problems)


def test_a_removed_attribute_of_an_instance_is_reported():
    block = "pragmatic_ddd_app:Application\n    history\n    no_such_attribute"

    assert list(broken_promises(block)) == [
        "pragmatic_ddd_app:Application: no_such_attribute was removed"
    ]
