"""The rows behind deleted objects, and the rows that refer to them.

Each module uses only those above it::

    tables.py       the tables and key columns of mapped classes
    catalog.py      what a deletion does to other tables, according to the models and the database
    referrers.py    which objects other rows refer to
    statements.py   reads rows as they are stored, and writes them back
    limits.py       the limits of what is copied
    saved.py        the copies of what a flush deletes, and their restoration
"""
