# PostgreSQL, the migrations, a web server and a worker: docker compose up --build
name: shop

x-image: &image
  build: .
  environment:
    SHOP_DATABASE_URL: postgresql+psycopg://shop:development-only@database/shop
    SHOP_BROKER_URL: none
    SHOP_ROLES: write # the worker ignores this

x-process: &process
  <<: *image
  depends_on:
    migrate:
      condition: service_completed_successfully
  restart: unless-stopped
  stop_grace_period: 1m # lets running handlers and sends finish
  healthcheck:
    test: python -c "from urllib.request import urlopen; urlopen('http://127.0.0.1:8000/healthz')"
    interval: 10s
    start_period: 1m

services:
  web:
    <<: *process
    ports: ["127.0.0.1:8000:8000"]

  worker:
    <<: *process
    command: pragmatic-ddd run --health-port 8000

  migrate:
    <<: *image
    command: alembic upgrade head
    depends_on:
      database:
        condition: service_healthy

  database:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: development-only
    volumes: ["database:/var/lib/postgresql/data"]
    healthcheck:
      test: pg_isready --username=shop --host=127.0.0.1
      interval: 2s
      retries: 30
      start_period: 1m

volumes:
  database:
