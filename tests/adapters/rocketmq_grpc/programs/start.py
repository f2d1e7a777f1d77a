"""The programs of ``test_start.py``."""


def start_under_gevent():
    from gevent import monkey

    monkey.patch_all()
    from tests.support.shops.rocketmq_grpc import an_event_manager

    an_event_manager("events").start()
