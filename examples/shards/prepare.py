"""Creates the tables, topics and groups. In production, use migrations and `topics create`."""

from examples.shards import analytics, settings, shop
from pragmatic_ddd.application.topic_setup import SetupStatus


def main() -> None:
    services = [(shop.create_shard(shard), shop.Base.metadata) for shard in settings.SHARD_URLS]
    services.append((analytics.create_app(), analytics.metadata))
    for app, metadata in services:
        metadata.create_all(app.engine)
        app.engine.dispose()
        for result in app.create_topics():
            if result.status is SetupStatus.FAILED:
                raise SystemExit(f"cannot create the {result.kind} {result.name}: {result.detail}")


if __name__ == "__main__":
    main()
