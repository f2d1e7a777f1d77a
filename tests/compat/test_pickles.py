"""The pickles that 0.1.0 wrote still open, although their classes have moved."""

import pickle

from pragmatic_ddd.domain import MessageCode, TrackedDict, TrackedList

TRACKED_LIST = (
    b"ccopy_reg\n_reconstructor\np0\n(cpragmatic_ddd.domain.tracked_list\nTrackedList\np1\n"
    b"c__builtin__\nlist\np2\n(lp3\nI1\naI2\natp4\nRp5\n(dp6\nV_key\np7\n"
    b"cpragmatic_ddd.domain.tracked_list\n_known_by\np8\nsV_loaded\np9\n(g0\n"
    b"(cpragmatic_ddd.domain.tracking\nLoadedItem\np10\nc__builtin__\nobject\np11\nNtp12\nRp13\n"
    b"(dp14\nVitem\np15\nI1\nsVkey\np16\nI1\nsVstate\np17\n(c__builtin__\nlong\np18\nI1\ntp19\n"
    b"sbg0\n(g10\ng11\nNtp20\nRp21\n(dp22\ng15\nI2\nsg16\nI2\nsg17\n(g18\nI2\ntp23\nsbtp24\nsb."
)
TRACKED_DICT = (
    b"ccopy_reg\n_reconstructor\np0\n(cpragmatic_ddd.domain.tracked_dict\nTrackedDict\np1\n"
    b"c__builtin__\ndict\np2\n(dp3\nVa\np4\nI1\nstp5\nRp6\n(dp7\nV_loaded\np8\n(dp9\ng4\ng0\n"
    b"(cpragmatic_ddd.domain.tracking\nLoadedItem\np10\nc__builtin__\nobject\np11\nNtp12\nRp13\n"
    b"(dp14\nVitem\np15\nI1\nsVkey\np16\ng4\nsVstate\np17\n(c__builtin__\nlong\np18\nI1\ntp19\n"
    b"sbssb."
)
MESSAGE_CODE = (
    b"ccopy_reg\n_reconstructor\np0\n(cpragmatic_ddd.domain.message_codes\nMessageCode\np1\n"
    b"c__builtin__\nobject\np2\nNtp3\nRp4\n(dp5\nVcode\np6\nVc\np7\nsVtemplate\np8\nVtext\np9\n"
    b"sVparameters\np10\nc__builtin__\nfrozenset\np11\n((lp12\ntp13\nRp14\nsb."
)


def test_a_tracked_list_opens_and_reports_its_changes():
    items = pickle.loads(TRACKED_LIST)
    items.append(3)

    assert isinstance(items, TrackedList)
    assert items == [1, 2, 3]
    assert items.changes().added == {2: 3}
    assert items.changes().updated == {}


def test_a_tracked_dict_opens_and_reports_its_changes():
    items = pickle.loads(TRACKED_DICT)
    items["b"] = 2

    assert isinstance(items, TrackedDict)
    assert items == {"a": 1, "b": 2}
    assert items.changes().added == {"b": 2}


def test_a_message_code_opens():
    assert pickle.loads(MESSAGE_CODE) == MessageCode("c", "text")
