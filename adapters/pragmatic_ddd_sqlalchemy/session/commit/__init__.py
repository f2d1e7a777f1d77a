"""The commit of a session, which stores its events and passes them to the eager publisher.

``attachment.py`` gives sessions the listeners of ``hooks.py``. ``Session.commit()`` then runs::

    OutboxWriter.write         lists the steps: flush, check, encode and insert
    COMMIT                     guarded by ``lost_events/connection_commits.py``
    FrameStack.note_commit     removes the stored events from their aggregates
    skip_resets                on MySQL, omits the ROLLBACK after a command or a handler
    OutboxWriter.finish        announces the rows to the eager publisher, whose threads send them,
                               and wakes the workers of the jobs that need no sender

A new check of aggregates or events belongs in ``OutboxWriter.write``. A unit of work delays
``finish`` until ``Session.commit()`` has returned; see ``callbacks.py``. In an ``Application``,
``CommitNotifier`` forwards the announcement to the publisher of the latest start.
"""
