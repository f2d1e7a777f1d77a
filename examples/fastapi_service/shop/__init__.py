"""A shop that takes orders and payments."""
