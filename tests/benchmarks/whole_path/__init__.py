"""The cost of one event, from its business transaction to its handler's commit."""
