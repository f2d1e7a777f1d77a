# One image for the web server, the worker and the migrations. compose.yaml has their commands.
FROM python:3.14-slim

WORKDIR /app
COPY pyproject.toml alembic.ini ./
COPY vendor vendor
COPY migrations migrations
COPY shop shop
RUN pip install --no-cache-dir .

# This user cannot write a SQLite file to /app, so set SHOP_DATABASE_URL.
USER 10001
ENV PRAGMATIC_DDD_APP=shop.composition_root:app
EXPOSE 8000
CMD ["uvicorn", "shop.api:api", "--host", "0.0.0.0"]
