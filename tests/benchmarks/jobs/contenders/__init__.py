"""One module per job queue, so that a process imports only the library that it measures."""
