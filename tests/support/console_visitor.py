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
        return self.post(_action_of(page), data=form_of(page) | fields, headers=headers)

    def submit_twice(self, page, **fields):
        """Send it twice at once, as a double click does, and return the sorted results."""

        async def send():
            data = form_of(page) | fields
            posts = (self.client.post(_action_of(page), data=data) for _ in range(2))
            return await asyncio.gather(*posts)

        return sorted(notice_of(result)[1] for result in asyncio.run(send()))


def _action_of(page):
    return html.unescape(re.search(r'method="post" action="([^"]*)"', page.text)[1])


def visitor_of(source, **options):
    if isinstance(source, SqlAlchemyOutboxStore):
        source = OutboxOperations(source)
    return Visitor(Console(source, **{"auth": lambda _: "operator"} | options))


def form_of(page):
    return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.text))


def text_of(page):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", page.text)).split())


def notice_of(page):
    """Return the style and the text of an action's result."""
    return re.search(r'class="notice (\w*)" role="status">([^<]*)', page.text).groups()


def dead_letter(store, message_id, *, error="refused", **message):
    (stored,) = store.store([a_message(message_id, **{"of": message_id} | message)])
    assert store.mark_failed(failed(*store.claim([stored.id], lease=A_MINUTE), error=error)) == 1


def statuses(store, *message_ids):
    return [store.find(message_id).status for message_id in message_ids]
