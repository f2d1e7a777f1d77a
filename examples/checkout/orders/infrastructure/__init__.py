"""The SQLAlchemy side of the service: tables, the repository, the read model and subscribers."""
