"""What the pytest plugin tells every application in its process.

It is in the core, because the plugin must not import SQLAlchemy before the suite's ``conftest.py``.
An environment variable would also reach a worker that a test starts on purpose.
"""

takes_no_roles = False
allows_no_outbox = False
