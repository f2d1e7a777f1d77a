"""Disposable servers. ``PRAGMATIC_DDD_CONNECT_URL`` selects a running worker instead."""

import contextlib
import functools
import os
import shutil

import pytest

from tests.adapters.cdc.outbox import SERVERS, an_outbox, database_server
from tests.services.disposable import disposable
from tests.support.shops.kafka import unique


@pytest.fixture(scope="package")
def connect_url(tmp_path_factory):
    if url := os.environ.get("PRAGMATIC_DDD_CONNECT_URL"):
        yield url
        return
    folder = tmp_path_factory.mktemp("connect") / "worker"
    with disposable("connect", folder, cluster=unique("connect")) as worker:
        yield worker.url


@pytest.fixture(scope="package")
def admin_url(tmp_path_factory):
    """Returns the administrator's URL for a kind of database, whose server starts on first use."""

    @functools.cache
    def url_of(kind):
        if kind == "mysql" and shutil.which("micromamba") is None:
            pytest.skip("needs micromamba")
        folder = tmp_path_factory.mktemp(kind) / "server"
        _, url = running.enter_context(database_server(kind, folder))
        return url

    with contextlib.ExitStack() as running:
        yield url_of


@pytest.fixture(params=SERVERS)
def database(request):
    return request.param


@pytest.fixture
def outbox(database, admin_url, connect_url):
    with an_outbox(admin_url(database), connect_url) as outbox:
        yield outbox
