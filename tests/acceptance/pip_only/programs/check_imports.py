"""Checks that the library comes from the wheel, and that no RocketMQ client is installed."""

import importlib.util
import sys

import pragmatic_ddd
import pragmatic_ddd_rocketmq

assert importlib.util.find_spec("rocketmq") is None, "a RocketMQ client is installed"
for package in (pragmatic_ddd, pragmatic_ddd_rocketmq):
    assert package.__file__.startswith(sys.prefix), f"{package.__file__} is not from the wheel"
