"""Column types for domain values that round-trip exactly on every supported database."""

from pragmatic_ddd_sqlalchemy.column_types.enum_value import EnumValueType
from pragmatic_ddd_sqlalchemy.column_types.exact_decimal import ExactDecimalType
from pragmatic_ddd_sqlalchemy.column_types.typed_id import IdType
from pragmatic_ddd_sqlalchemy.column_types.utc_instant import UtcInstantType
from pragmatic_ddd_sqlalchemy.column_types.value_object import ValueObjectType, json_document
from pragmatic_ddd_sqlalchemy.tables import exact_text

__all__ = [
    "EnumValueType",
    "ExactDecimalType",
    "IdType",
    "UtcInstantType",
    "ValueObjectType",
    "exact_text",
    "json_document",
]
