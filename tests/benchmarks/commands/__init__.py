"""The time that each command of `pragmatic-ddd` takes on a small and on a large database."""
