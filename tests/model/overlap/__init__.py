"""A test of overlapping transactions, on PostgreSQL and MariaDB.

A *scenario* is a starting state and two operations. Each of its *schedules* stops the first
operation before one of its statements, runs the second, and resumes the first. The test then
finishes all remaining work and checks the guarantees. It cannot see a race inside one statement.

Start with ``scenarios.py`` and ``operations.py``. ``runner.py`` runs their schedules.
"""
