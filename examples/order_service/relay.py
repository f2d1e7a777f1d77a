"""A standalone relay process.

python -m pragmatic_ddd_relay run --app examples.order_service.relay:application
"""

from examples.order_service.composition_root import create_app
from pragmatic_ddd_relay import RelayApplication


def application() -> RelayApplication:
    return create_app().relay_application()
