"""The error of this package."""

from pragmatic_ddd._fixes import HasFix
from pragmatic_ddd.errors import InfrastructureError


class CdcError(InfrastructureError, HasFix):
    """Kafka Connect failed, or the connector or the database's log is not in a usable state."""
