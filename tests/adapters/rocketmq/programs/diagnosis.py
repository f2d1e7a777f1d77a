"""The programs of ``test_diagnosis.py``."""

from tests.support.shops.rocketmq import an_event_manager


def diagnose_without_a_library():
    print(an_event_manager("events", library="none.so").diagnose_consumer())
    print(an_event_manager("events", library="none.so", consumer="native").diagnose_consumer())
