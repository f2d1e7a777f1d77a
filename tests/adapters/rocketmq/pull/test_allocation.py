"""Members that compute their shares separately give every queue exactly one reader."""

import socket

from hypothesis import given, settings
from hypothesis import strategies as st

from pragmatic_ddd_rocketmq.pull.allocation import allocated_queues, new_member_id


def share(member, members, broker, **counts):
    queues = allocated_queues(member, members, topic="orders", broker=broker, queue_counts=counts)
    return [queue.number for queue in queues]


def test_a_mixed_group_uses_the_strategy_of_the_java_client():
    builtin = "host" + new_member_id(["orders"])  # sorts after an IP address
    members = [builtin, "10.0.0.9@1#2", "10.0.0.10@1#2"]

    assert [share(member, members, "a", b=4, a=4) for member in members] == [[], [3], [0, 1, 2]]
    assert [share(member, members, "b", b=4, a=4) for member in members] == [[2, 3], [0, 1], []]


def test_a_member_with_two_connections_takes_the_shares_that_a_java_member_leaves():
    builtin = "host" + new_member_id(["orders"])  # sorts after an IP address

    assert share(builtin, [builtin, "10.0.0.9@1#2", builtin], "a", a=6) == [2, 3, 4, 5]


@settings(derandomize=True)
@given(st.integers(0, 20), st.integers(1, 6), st.integers(0, 3))
def test_builtin_members_agree_despite_different_routes_and_topics(count, readers, others):
    reader_ids = [new_member_id(["orders", f"other-{number}"]) for number in range(readers)]
    members = [*reader_ids, *(new_member_id(["other"]) for _ in range(others)), reader_ids[0]]

    shares = [
        share(member, members, "b", a=rank, b=count) for rank, member in enumerate(reader_ids)
    ]

    assert sorted(number for numbers in shares for number in numbers) == list(range(count))
    assert max(map(len, shares)) - min(map(len, shares)) <= 1


def test_ids_and_shares_stay_the_same_between_releases(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "订单#1")
    members = [f"host@{pid}#00000000#pragmatic-ddd#1c168a" for pid in range(3)]

    assert new_member_id(["orders"]).startswith("---1@")
    assert new_member_id(["orders"]).endswith("#pragmatic-ddd#1c168a")
    assert [share(member, members, "a", a=4) for member in members] == [[2], [3], [0, 1]]
