"""Remembers which order each Idempotency-Key header has placed."""

import hashlib

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy import orm

from shop.domain import Base


class IdempotencyKey(Base):
    __tablename__ = "idempotency_keys"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(100), primary_key=True)
    body_digest: orm.Mapped[str] = orm.mapped_column(sa.String(64))
    order_id: orm.Mapped[str] = orm.mapped_column(sa.String(40))


def digest(body: BaseModel) -> str:
    return hashlib.sha256(body.model_dump_json().encode()).hexdigest()
