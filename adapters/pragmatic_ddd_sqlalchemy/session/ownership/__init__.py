"""Makes the rows of an aggregate follow its objects.

The rule: a commit stores exactly what the objects showed just before it, or it raises and stores
nothing. SQLAlchemy alone does not keep it, because it keeps or deletes a child according to the
last event that the child saw. Here, the lists of the surviving parents decide::

    claims.py        which parents have listed a child; the commit leaves it with one, or raises
    repair.py        each flush keeps the children that a surviving parent lists, and no others
    removals.py      when the rows of a removed aggregate are deleted
    deletions.py     what a flush has deleted comes back if the program adds it again
    saved_rows.py    the rows that such a deletion has removed
    transaction.py   the calls through which a session uses these

A flush cannot decide, because every query flushes, also between ``append`` and ``remove``.
"""
