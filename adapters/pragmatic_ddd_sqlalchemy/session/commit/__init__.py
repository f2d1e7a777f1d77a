"""The commit of a session, which stores its events and passes them to the eager publisher.

``attachment.py`` gives sessions the listeners of ``hooks.py``. ``Session.commit()`` then runs::

    OutboxWriter.write         lists the steps: flush, check, encode and insert
    COMMIT
    FrameStack.note_commit     removes the stored events from their aggregates
    OutboxWriter.finish        announces the rows to the eager publisher, whose threads send them
"""
