"""The error of this package."""

from pragmatic_ddd.errors import InfrastructureError


class CdcError(InfrastructureError):
    """Kafka Connect failed, or the connector or the database's log is not in a usable state."""
