"""The suite runner and the checks of ``make check``, with their own tests."""
