"""Programs that test the effects of importing, so each has its own imports."""


def load_with_logging_configured():
    import io
    import logging
    import logging.handlers

    said = io.StringIO()
    handler = logging.handlers.MemoryHandler(1000, target=logging.StreamHandler(said))
    logging.getLogger().addHandler(handler)
    closed = []
    handler.close = lambda: closed.append(True)

    from pragmatic_ddd_rocketmq_grpc.client import LOGGER_NAME, load_client_library

    load_client_library()

    logger = logging.getLogger(LOGGER_NAME)
    assert not closed, "the handlers that the application had set up are closed"
    assert handler in logging.getLogger().handlers
    assert not logger.handlers
    assert logger.propagate
    assert logger.level == logging.NOTSET
    from rocketmq.v5.log import logger as theirs

    assert theirs is logger


def import_the_adapter():
    import sys

    import pragmatic_ddd_rocketmq_grpc  # noqa: F401  # the subject of the test

    print([name for name in sys.modules if name.startswith(("rocketmq", "grpc"))])


def count_threads():
    import threading

    from pragmatic_ddd_rocketmq_grpc.client import load_client_library

    load_client_library()
    print(threading.active_count())


def start_with_both_clients(folder):
    import sys

    sys.path.insert(0, folder)
    from pragmatic_ddd_rocketmq_grpc import GrpcClientError
    from tests.support.shops.rocketmq_grpc import an_event_manager

    try:
        an_event_manager("events").start()
    except GrpcClientError as error:
        print(error)
    assert "grpc" not in sys.modules
