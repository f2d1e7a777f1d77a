"""Change data capture: Debezium on Kafka Connect sends the outbox, instead of a relay.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_cdc.config import CdcConfig
from pragmatic_ddd_cdc.connector import CdcConnector, CdcStatus
from pragmatic_ddd_cdc.errors import CdcError

__all__ = ["CdcConfig", "CdcConnector", "CdcError", "CdcStatus"]
