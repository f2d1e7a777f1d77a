"""``Application.execute``: runs a plain function as a command, in one transaction."""
