"""Records that an aggregate type now uses the topic in the application's settings."""

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app.wiring.topic_check import TopicCheck
from pragmatic_ddd_sqlalchemy.store.topic_rows import Route


@attrs.frozen(kw_only=True)
class TopicMovePlan:
    """What a move changes.

    Attributes:
        previous: The recorded topics.
        topic: The topic in the application's settings.
        routes: The rows that replace the recorded ones.
    """

    previous: list[str]
    topic: str
    routes: set[Route]

    @property
    def is_change(self) -> bool:
        """Whether another topic is recorded."""
        return any(topic != self.topic for topic in self.previous)


@attrs.frozen
class TopicMove:
    """The move of one aggregate type. It runs in the caller's transactions."""

    check: TopicCheck
    aggregate_type: str

    def plan(self, connection: sa.Connection) -> TopicMovePlan:
        """Return the change, or raise ``SubscriptionError`` if the settings do not allow it."""
        all_routes = self.check.rows.read(connection)
        recorded = [route for route in all_routes if route.aggregate_type == self.aggregate_type]
        routes = self.check.routes_of((self.aggregate_type, route.event_type) for route in recorded)
        if not routes:
            known = ", ".join(sorted({route.aggregate_type for route in all_routes})) or "none"
            raise SubscriptionError(
                f"no event of this application is recorded for {self.aggregate_type!r}, so it "
                f"needs no move. The aggregate types with a record are: {known}"
            )
        for problem in self.check.conflicts(routes):
            raise SubscriptionError(str(problem))
        return TopicMovePlan(
            previous=sorted({route.topic for route in recorded if route.topic is not None}),
            topic=str(self.check.topic_of(min(routes).event_type)),
            routes=routes,
        )

    def run(self, plan: TopicMovePlan, connection: sa.Connection) -> None:
        """Replace the routes."""
        self.check.rows.delete(connection, self.aggregate_type)
        self.check.rows.add(connection, plan.routes)
