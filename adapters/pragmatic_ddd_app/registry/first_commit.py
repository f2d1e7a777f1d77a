"""Registers the subscribers of a process that stores events without starting its application.

A new release's script can run before its first worker. The previous release then sends the script's
events, and stores them only for the subscribers that are registered.
"""

from collections.abc import Callable, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_app.registry.group_check import enforce_as_deploy
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable


@attrs.define(eq=False)
class FirstCommit:
    """Adds the missing subscriptions, unless ``doctor --deploy`` would reject them. Thread-safe.

    Attributes:
        setup: The tables and the group.
        declared: Returns the application's subscribers.
        is_needed: Whether a subscription may still be missing.
    """

    setup: DurableSetup
    declared: Callable[[], Sequence[Subscription]]
    is_needed: bool = True

    def register(self, connection: sa.Connection) -> None:
        """Register them in the connection's transaction, or raise ``ConfigurationError``."""
        setup = self.setup
        table = setup.tables.subscriptions
        # Only a read model's own registration loads its past events, which include these.
        subscribers = [subscription for subscription in self.declared() if not subscription.tables]
        with translated(connection, table):
            if subscribers and if_readable(table, connection) is not None:
                rows = SubscriptionRows(table, setup.group)
                group = rows.read(connection)
                if missing := group.missing(setup.registrations(subscribers)):
                    enforce_as_deploy(setup.registration_problems(connection))
                    rows.add_missing(connection, group, missing)
                    return  # it may be rolled back, so the next commit looks again
        self.is_needed = False
