"""A small client of RocketMQ's remoting protocol, shared by both RocketMQ adapters. Not public.

It reads a topic without consuming it, inspects brokers, and carries the built-in sender's requests.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

__all__: list[str] = []
