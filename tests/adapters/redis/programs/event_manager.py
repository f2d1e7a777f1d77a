"""The programs of ``test_event_manager.py``."""

from pragmatic_ddd.errors import BrokerUnavailableError
from tests.support.forked import exit_codes, in_child
from tests.support.shops.redis import a_stored_event, an_event_manager, unique


def publish_in_forked_children():
    topic = unique("forked")

    def refuses():
        try:
            manager.publish_stored(a_stored_event())
        except BrokerUnavailableError as error:
            assert "forked" in str(error), error  # noqa: PT017  # runs without pytest
        else:
            raise AssertionError("it was published over the parent's connection")
        (answer,) = manager.publish_many([a_stored_event()])
        assert isinstance(answer, BrokerUnavailableError), answer
        manager.shutdown()

    def starts_its_own():
        with an_event_manager(topic) as own:
            assert own.publish_stored(a_stored_event()).text

    with an_event_manager(topic) as manager:
        manager.publish_stored(a_stored_event())
        assert exit_codes([in_child(refuses), in_child(starts_its_own)]) == [0, 0]
        assert manager.publish_stored(a_stored_event()).text
        manager._connections.execute("DEL", topic)
    print("well")
