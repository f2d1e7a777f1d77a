"""Shows and erases the events of one aggregate."""
