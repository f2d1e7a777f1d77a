"""A checkout across three services: orders, payments and shipping."""
