"""The commit of a session, which stores its events and passes them to the eager publisher."""
