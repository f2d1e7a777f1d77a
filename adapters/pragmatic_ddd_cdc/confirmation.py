"""Decides which rows the connector has passed, from the log's position and its offset.

A row that is visible before the log's position P is read has committed at or before P. Once the
connector's committed offset is past P, it will not send the row any more: Kafka has acknowledged
it, from the stream or from the snapshot that preceded the stream, or the connector has skipped it.
"""

import array
import collections
from collections.abc import Iterator, Sequence

import attrs

from pragmatic_ddd_cdc.transaction_log import ITransactionLog, LogState
from pragmatic_ddd_sqlalchemy.store.cdc import CdcRows

_PAGE_SIZE = 100_000
_MAX_ROUND_SIZE = 500_000
_MAX_WAITING = 5_000_000  # 40 MB


@attrs.frozen
class _CommittedRows:
    """Rows, in ascending order, that had committed when the log ended at ``position``."""

    ids: Sequence[int]
    position: int


@attrs.define(eq=False)
class Confirmations:
    """Remembers rows until the offset passes them. Forgetting only delays them. Not thread-safe."""

    rows: CdcRows
    _waiting: collections.deque[_CommittedRows] = attrs.field(factory=collections.deque, init=False)
    _identity: object = attrs.field(default=None, init=False)

    def passed(self, state: LogState, sent: int | None) -> list[int]:
        """Return and forget the remembered rows that committed before ``sent``."""
        if state.identity != self._identity or any(b.position > state.end for b in self._waiting):
            self.forget()
        if sent is not None and state.consumed is not None:
            sent = min(sent, state.consumed)
        ids: list[int] = []
        while self._waiting and len(ids) < _MAX_ROUND_SIZE:
            if sent is None or self._waiting[0].position >= sent:
                break
            ids += self._waiting.popleft().ids
        return ids

    def remember(self, log: ITransactionLog, state: LogState) -> int | None:
        """Read the new rows and then the log's position. Return the first waiting row, if any."""
        if state.identity != self._identity:
            self.forget()
        self._identity = state.identity
        if not (first := self.rows.waiting_ids(after_id=0, limit=1)):
            self.forget()
            return None
        if ids := array.array("q", self._new_ids()):
            after = log.state()
            if after.identity == state.identity and not after.problems:
                self._waiting.append(_CommittedRows(ids, after.end))
        log.advance(first[0])
        return first[0]

    def forget(self) -> None:
        """Start again, because the remembered positions may no longer be valid."""
        self._waiting.clear()

    def _new_ids(self) -> Iterator[int]:
        if sum(len(group.ids) for group in self._waiting) >= _MAX_WAITING:
            return
        if self._waiting:
            # Ids commit out of order. A late one is found once no smaller id is remembered.
            yield from self._ids_between(0, min(group.ids[0] for group in self._waiting))
        last_id = max((group.ids[-1] for group in self._waiting), default=0)
        yield from self._ids_between(last_id, None)

    def _ids_between(self, after_id: int, before_id: int | None) -> Iterator[int]:
        size = _PAGE_SIZE if before_id is None else _PAGE_SIZE // 20
        for _ in range(_MAX_ROUND_SIZE // _PAGE_SIZE):
            page = self.rows.waiting_ids(after_id=after_id, limit=size)
            found = page if before_id is None else [row_id for row_id in page if row_id < before_id]
            yield from found
            if len(found) < size:
                return
            after_id = found[-1]
