"""Checks of arguments, and parsers for the text in received messages."""
