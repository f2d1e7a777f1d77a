"""A fake broker process with injectable faults and a journal per topic.

On demand, it accepts, confirms or rejects messages, stops responding, or goes offline. Results are
checked against its journal of messages, senders and times. It does not emulate RocketMQ, which is
tested with real servers.
"""
