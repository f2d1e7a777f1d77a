"""The documented RocketMQ queue hash. Its test vectors were computed with Java and Guava."""

import re
from pathlib import Path

from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from pragmatic_ddd_rocketmq_grpc.messages import message_group, queue_index

_PAGE = Path(__file__).parents[2] / "docs/reference/stored-formats.md"
_ROW = re.compile(r"^\| `(.+)` \| (-?\d+) \| (\d+) \| (\d+) \| (\d+) \|$", re.MULTILINE)


def test_documented_queue_hash_matches_both_adapters():
    section = _PAGE.read_text(encoding="utf-8").partition("### The RocketMQ queue")[2]
    documented = {}
    exec(section.split("```")[1].removeprefix("python"), documented)
    rows = _ROW.findall(section)

    assert rows
    for subject, code, *indexes in rows:
        assert java_hash_code(subject) == int(code)
        for queues, index in zip((4, 8, 1000), map(int, indexes), strict=True):
            assert documented["queue_index"](subject, queues) == index
            assert jump_consistent_hash(int(code), queues) == index
            assert queue_index(message_group(subject), queues) == index
