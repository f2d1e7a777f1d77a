"""An application with a saga that has no instances."""

import sqlalchemy as sa

from tests.adapters.pytest_plugin.library import Base, Recall, an_app

app = an_app(sa.create_engine("sqlite:///lending.db"))
app.saga(Recall)
Base.metadata.create_all(app.engine)
