"""The transaction in which every handler runs, and the unit of work that joins it."""
