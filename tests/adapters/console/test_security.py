"""Authentication, host names, cross-site requests and read-only mode."""

import asyncio
import base64
import hashlib

import anyio
import pytest
from starlette.exceptions import HTTPException
from starlette.responses import PlainTextResponse

from pragmatic_ddd_console import Console
from pragmatic_ddd_console.server import TokenAuth
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.support.console_visitor import dead_letter, form_of, statuses, visitor_of

CONFIRM = "/dead-letters/outbox/confirm"


@pytest.fixture
def visitor(store):
    dead_letter(store, "secret-id")
    return visitor_of(store)


@pytest.fixture
def confirmation(visitor):
    return visitor.get(f"{CONFIRM}?action=replay&group=all")


def another_worker(store, visitor, **options):
    other = visitor_of(store, **options)
    other.client.cookies = visitor.client.cookies
    return other


async def nobody(_):
    return None


def challenge(_):
    raise HTTPException(401, "Sign in", {"WWW-Authenticate": "Basic"})


@pytest.mark.parametrize(
    ("auth", "status"),
    [
        (nobody, 403),
        (lambda _: " ", 403),
        (lambda _: False, 403),
        (challenge, 401),
        (lambda _: PlainTextResponse("sign in", 418), 418),
        (lambda _: True, 500),
        (lambda _: 1 / 0, 500),
    ],
)
def test_a_request_without_an_actor_sees_and_changes_nothing(
    store, visitor, confirmation, auth, status
):
    refused = another_worker(store, visitor, auth=auth)

    for page in (refused.get("/"), refused.submit(confirmation)):
        assert page.status_code == status
        assert "secret-id" not in page.text
        assert ("www-authenticate" in page.headers) == (status == 401)
    assert statuses(store, "secret-id") == ["FAILED"]


def test_an_action_needs_the_csrf_token_and_the_consoles_origin(store, visitor, confirmation):
    refusals = [
        visitor.submit(confirmation, csrf=""),
        visitor.submit(confirmation, csrf="é" * 64),
        visitor.submit(confirmation, {"Origin": "http://localhost:81"}),
        visitor.submit(confirmation, {"Origin": "null"}),
        visitor.submit(confirmation, {"Sec-Fetch-Site": "same-site"}),
        visitor.submit(confirmation, {"Sec-Fetch-Site": "cross-site"}),
        visitor_of(store).submit(confirmation),  # without the cookie
    ]
    visitor.get(CONFIRM, params=form_of(confirmation))

    assert {response.status_code for response in refusals} == {403}
    assert visitor.submit(confirmation, padding="x" * (6 << 20)).status_code == 413
    assert visitor.post(CONFIRM, content=b"\xff").status_code == 400
    assert statuses(store, "secret-id") == ["FAILED"]

    async def auth(_):
        return "operator"

    another_worker(store, visitor, auth=auth).submit(confirmation, {"Origin": "http://localhost"})
    assert statuses(store, "secret-id") == ["PENDING"]


def test_read_only_mode_hides_and_rejects_actions(store, visitor, confirmation):
    reader = another_worker(store, visitor, read_only=True)

    for path in ("/", "/blocked", "/dead-letters/outbox", "/message?id=secret-id"):
        page = reader.get(path).text
        assert ("secret-id" in page, "Replay" in page) == (True, False)
    assert reader.submit(confirmation).status_code == 403
    assert statuses(store, "secret-id") == ["FAILED"]


def test_only_allowed_host_names_are_served(store, visitor):
    named = visitor_of(store, allowed_hosts=["Shop.Example"])

    def served(visitor, *hosts):
        return [visitor.get("/blocked", headers={"Host": host}).is_success for host in hosts]

    assert all(served(visitor, "localhost:8470", "127.0.0.1", "[::1]:80"))
    assert not any(served(visitor, "shop.example", "localhost.example", "localhost:1@a", ""))
    assert served(named, "shop.example:443", "localhost") == [True, False]


def test_every_response_forbids_framing_and_all_scripts_but_that_of_live_updates(visitor):
    strict = visitor.get("/?paused=1").headers["content-security-policy"]
    digest = base64.b64encode(hashlib.sha256(visitor.get("/live.js").content).digest()).decode()

    assert "default-src 'none'" in strict
    assert "frame-ancestors 'none'" in strict
    assert "script-src" not in strict
    for path in ("/nowhere", "/console.css", "/failed"):
        assert visitor.get(path).headers["content-security-policy"] == strict
    live = visitor.get("/").headers["content-security-policy"]
    assert live == f"{strict}; script-src 'sha256-{digest}'; connect-src 'self'"
    assert visitor.get("/").headers["cache-control"] == "no-store"


def test_the_token_is_exchanged_for_a_cookie(store):
    visitor = visitor_of(store, auth=TokenAuth("open-sesame", "ops", "session"))
    for url in ("/", "/?token=", "/?token=open-s%C3%A9same"):
        assert visitor.get(url).status_code == 403

    page = visitor.get("/messages?token=open-sesame&status=SENT")

    cookie = page.history[0].headers["set-cookie"]
    assert (page.status_code, page.url) == (200, "http://localhost/messages?status=SENT")
    assert "HttpOnly" in cookie
    assert "SameSite=lax" in cookie
    assert "open-sesame" not in cookie + page.text
    assert visitor.get("http://localhost//other/?token=open-sesame").url.host == "localhost"


def test_a_base64_token_can_be_pasted_into_the_address(store):
    visitor = visitor_of(store, auth=TokenAuth("a+b/c==", "ops", "session"))

    assert visitor.get("/blocked?token=a+b/c==").is_success
    assert visitor.get("/blocked?token=a%2Bb%2Fc%3D%3D").is_success


def test_an_async_callback_works_when_the_applications_threads_are_busy(store):
    async def browse():
        threads = anyio.to_thread.current_default_thread_limiter()
        threads.total_tokens = 1
        async with threads:
            return await asyncio.wait_for(visitor_of(store, auth=nobody).client.get("/"), 5)

    assert asyncio.run(browse()).status_code == 403


def test_invalid_arguments_are_rejected(store):
    operations = OutboxOperations(store)
    with pytest.raises(TypeError, match="auth"):
        Console(operations)
    with pytest.raises(TypeError, match="auth must be a function"):
        Console(operations, auth=None)
    with pytest.raises(TypeError, match="expected an Application"):
        Console(store, auth=nobody)
    with pytest.raises(TypeError, match="expected a list"):
        Console(operations, auth=nobody, allowed_hosts="localhost")
    for host in ("*", "shop.example:443", "https://shop.example"):
        with pytest.raises(ValueError, match="without a scheme, port or wildcard"):
            Console(operations, auth=nobody, allowed_hosts=[host])
