"""Everything that the library changes in SQLAlchemy goes through this package."""
