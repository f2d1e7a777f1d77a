"""The checks of ``doctor`` that read the database."""
