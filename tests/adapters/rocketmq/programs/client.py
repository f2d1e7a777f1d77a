"""The programs of ``test_client.py``."""

import os
import sys
from datetime import timedelta
from pathlib import Path

from tests.support.shops.rocketmq import a_config, a_library, name_servers


def load_a_file():
    from pragmatic_ddd_rocketmq.client import load_native_library

    try:
        load_native_library(Path(os.environ["FILE"]))
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, error)


def load_without_a_library():
    import ctypes.util

    ctypes.util.find_library = lambda name: None
    from pragmatic_ddd_rocketmq.client import load_native_library

    try:
        load_native_library()
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, error)


def load_on_windows():
    sys.platform = "win32"
    from pragmatic_ddd_rocketmq.client import load_native_library

    try:
        load_native_library()
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, error)


def load_without_the_package():
    sys.modules["rocketmq"] = None
    from pragmatic_ddd_rocketmq import client

    try:
        client.load_native_library()
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, error)


def load_twice():
    import ctypes.util
    import logging

    logging.basicConfig(format="%(message)s", stream=sys.stdout)
    original = ctypes.util.find_library
    first = a_library()
    from pragmatic_ddd_rocketmq.client import load_native_library

    assert load_native_library() is first
    assert load_native_library(Path("/another.so")) is first
    assert ctypes.util.find_library is original
    print(Path(first.path).is_file())


def write_logs():
    from pragmatic_ddd_rocketmq.client import load_native_library

    library = load_native_library(
        a_config(sender="native").library_path, Path(os.environ["FOLDER"])
    )
    from pragmatic_ddd_rocketmq.producer import NativeProducer

    producer = NativeProducer(
        library=library,
        name_servers=name_servers(),
        group="logs",
        send_timeout=timedelta(seconds=3),
    )
    producer.start()
    producer.close(within=timedelta(seconds=3))
