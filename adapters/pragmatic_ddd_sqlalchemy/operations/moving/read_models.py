"""Resolves a read model that was started under its new name or group before the move."""

import shlex

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.operations.moving.names import SubscriberKey, belongs_to
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelPhase


@attrs.frozen
class ReadModelMerge:
    """The newer name has requested a first load, which usually fails because the tables have rows.

    That name is the target, or the source if the deploy is being rolled back.
    """

    connection: sa.Connection
    states: sa.Table
    source: SubscriberKey
    target: SubscriberKey

    def check(self) -> None:
        """Raise ``SubscriptionError`` if the target needs events that the source has finished."""
        has_loaded = self._has_state(self.target, ~self._is_unloaded)
        if has_loaded and not self._awaits_first_load(self.source):
            arguments = shlex.join([self.source.subscriber, "--group", self.source.consumer_group])
            raise SubscriptionError(
                f"{self.target} is a read model that has loaded its own history, so it does not "
                f"need the old work: run `pragmatic-ddd subscribers remove {arguments}`. If both "
                "names have written to the same tables, also run `pragmatic-ddd subscribers "
                f"rebuild {shlex.quote(self.target.subscriber)}`, or events may be applied twice"
            )

    def cancel_first_load(self, subscriptions: sa.Table) -> None:
        """Let the read model continue where the older name has stopped."""
        if self._awaits_first_load(self.target):
            newer = self.target
        elif self._awaits_first_load(self.source):
            newer = self.source
        else:
            return
        self.connection.execute(sa.delete(self.states).where(belongs_to(self.states, [newer])))
        resume = sa.update(subscriptions).where(belongs_to(subscriptions, [newer]))
        self.connection.execute(resume.values(is_paused=0))

    def _awaits_first_load(self, key: SubscriberKey) -> bool:
        return self._has_state(key, self._is_unloaded, self.states.c.is_rebuild == 0)

    def _has_state(self, key: SubscriberKey, *where: sa.ColumnElement[bool]) -> bool:
        query = sa.select(self.states.c.phase).where(belongs_to(self.states, [key]), *where)
        return self.connection.execute(query).first() is not None

    @property
    def _is_unloaded(self) -> sa.ColumnElement[bool]:
        return (self.states.c.phase == ReadModelPhase.LOADING.value) & (self.states.c.done == 0)
