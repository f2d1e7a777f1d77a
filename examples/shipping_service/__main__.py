"""The shipping consumer. Run several processes to share the work.

export SHIPPING_BROKER_URL=kafka://127.0.0.1:29092
python -m examples.shipping_service
"""

import logging

import sqlalchemy as sa

from examples.shipping_service.events import EVENTS
from examples.shipping_service.settings import Settings
from examples.shipping_service.subscribers import subscribe
from examples.shipping_service.tables import map_shipments, metadata
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    settings = Settings.from_environment()
    map_shipments()
    app = Application(
        sa.create_engine(settings.database_url),
        metadata=metadata,
        events=EVENTS,
        broker=settings.broker_url,
        topic=settings.topic,
        group=settings.consumer_group,
        roles="consume",
    )
    subscribe(app)
    metadata.create_all(app.engine)  # use migrations in production
    app.run()


if __name__ == "__main__":
    try:
        main()
    except ConfigurationError as error:
        raise SystemExit(str(error)) from None
