"""SQLAlchemy implementations of the service's ports."""
