"""The suite runner, the checks of ``make check`` and the release script, with their own tests."""
