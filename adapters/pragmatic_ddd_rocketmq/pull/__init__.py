"""The built-in consumer: an orderly pull consumer that needs no native library. Not public.

::

    PullSource            follows the routes, and is the engine's message source
    └── BrokerReader      one thread per broker: membership, allocation and locks
        ├── QueueReader   one per queue: pulls, offsets and resets
        └── GroupSession  the requests, over one Channel

Two rules keep events safe. An offset is committed only up to the first unacknowledged message. A
queue is unlocked only after its handler has ended and its offset has been committed.
"""
