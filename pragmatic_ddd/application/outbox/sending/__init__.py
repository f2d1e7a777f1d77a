"""Sending, failure classification and result recording, shared by the eager path and the relay."""
