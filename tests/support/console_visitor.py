"""Uses the console as a browser would, without a server."""

import asyncio
import html
import re

import httpx

from pragmatic_ddd.testing.messages import A_MINUTE, a_message, failed
from pragmatic_ddd_console import Console
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations


class Visitor:
    def __init__(self, asgi_app, root_path=""):
        self.client = httpx.AsyncClient(
            transport=httpx.ASGITransport(asgi_app, root_path=root_path),
            base_url="http://localhost",
            follow_redirects=True,
        )

    def get(self, url, **options):
        return asyncio.run(self.client.get(url, **options))

    def post(self, url, **options):
        return asyncio.run(self.client.post(url, **options))

    def click(self, page, label):
        """Follow the first link with this label."""
        icon = "(?:<svg[^>]*><path[^>]*></svg>)?"
        link = re.search(rf'href="([^"]*)"[^>]*>{icon}{re.escape(label)}</a>', page.text)
        assert link, f"no link {label!r} in: {text_of(page)}"
        return self.get(html.unescape(link[1]))

    def submit(self, page, headers=None, **fields):
        """Send the page's POST form."""
        action = re.search(r'method="post" action="([^"]*)"', page.text)[1]
        return self.post(html.unescape(action), data=form_of(page) | fields, headers=headers)


def visitor_of(source, **options):
    if isinstance(source, SqlAlchemyOutboxStore):
        source = OutboxOperations(source)
    return Visitor(Console(source, **{"auth": lambda _: "operator"} | options))


def form_of(page):
    return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.text))


def text_of(page):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", page.text)).split())


def dead_letter(store, message_id, *, error="refused", **message):
    (stored,) = store.store([a_message(message_id, **{"of": message_id} | message)])
    assert store.mark_failed(failed(*store.claim([stored.id], lease=A_MINUTE), error=error)) == 1


def statuses(store, *message_ids):
    return [store.find(message_id).status for message_id in message_ids]
