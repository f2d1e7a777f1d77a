"""The error of this package."""

from pragmatic_ddd.errors import HasFix, InfrastructureError


class CdcError(InfrastructureError, HasFix):
    """Kafka Connect failed, or the connector or the database's log is not in a usable state."""
