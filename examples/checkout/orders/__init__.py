"""The order service, in layers. It owns the checkout saga."""
