"""A worker that prints each payment."""

from sqlalchemy.ext.asyncio import create_async_engine

from tests.adapters.app.shop import Paid, plain_app

app = plain_app(create_async_engine("sqlite+aiosqlite:///own.db"), roles=["write"])


@app.subscriber("print", inbox=True)
async def show(event: Paid, session):
    print("paid", event.cents, flush=True)


if __name__ == "__main__":
    app.run(roles="relay,consume")
