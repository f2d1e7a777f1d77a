"""What both RocketMQ adapters share: wire format, dead letters and a remoting client. Not public.

The client reads a topic without consuming it, inspects brokers, and carries the requests of the
built-in sender and consumer.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

__all__: list[str] = []
