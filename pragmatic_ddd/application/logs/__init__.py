"""The fields, format and level of the library's log records."""
