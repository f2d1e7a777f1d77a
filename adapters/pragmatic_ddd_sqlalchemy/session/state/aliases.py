"""Short names for SQLAlchemy's types."""

from typing import Any

from sqlalchemy.orm import InstanceState, RelationshipProperty

State = InstanceState[Any]
Identity = tuple[Any, ...]  # a key of the identity map: class, primary key and identity token
ListOfParent = tuple[State, RelationshipProperty[Any]]  # a parent, and its relationship to children
