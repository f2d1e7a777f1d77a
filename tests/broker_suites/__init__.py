"""The tests that every broker adapter inherits, and their parts."""
