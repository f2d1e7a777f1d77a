"""The ``pragmatic-ddd`` command.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_cli.entry_point import main

__all__ = ["main"]
