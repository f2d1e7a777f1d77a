"""A worker that prints each payment."""

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.adapters.app.shop import Paid, an_app

app = an_app(create_async_engine("sqlite+aiosqlite:///own.db"), roles=["write"])


@app.subscriber("print")
async def show(event: Paid, session: AsyncSession):
    print("paid", event.cents, flush=True)


if __name__ == "__main__":
    app.run(roles="relay,consume")
