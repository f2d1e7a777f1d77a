"""A standalone consumer process, which runs the subscribers until SIGINT or SIGTERM.

export SHOP_BROKER_URL=redis://127.0.0.1:63799/0
python -m examples.order_service.consumer
"""

import logging

from examples.order_service.composition_root import create_app
from examples.order_service.settings import Settings

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    settings = Settings.from_environment()
    if settings.broker_url is None:
        raise SystemExit("set SHOP_BROKER_URL; without a broker, the API runs the subscribers")
    create_app(settings).run(roles="consume")
