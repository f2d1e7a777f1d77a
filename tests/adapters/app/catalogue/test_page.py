"""The console's catalogue page."""

from tests.adapters.app.catalogue.shop import ODD_NAME, OpaqueSerializer, shop
from tests.support.console_visitor import text_of, visitor_of


def test_the_page_shows_fields_topics_subscribers_and_sagas_as_text():
    text = text_of(visitor_of(shop()).get("/catalogue"))

    for expected in (
        "shop.placed v1 An order was <i>placed</i>.",
        'lines array<Line> lines[].size "s" | "l" lines[].prices map<decimal> kit Part',
        "gift Card | Part | null optional",
        "gift(Card).last4 string",
        "(Part).parts array<Part>",
        "position [number, integer] optional",
        "Topic shop Aliases shop.ordered Subscriber announce Saga checkout starts it",
        "Topic bank cards Subscriber book Books the payment.",
        "Topic None Saga checkout timeout",
        "Recurs nightly: 0 3 * * * (UTC)",
        "Topic public Broadcast by announce",
        ODD_NAME,
    ):
        assert expected in text


def test_a_receivers_link_filters_the_events():
    visitor = visitor_of(shop())

    text = text_of(visitor.click(visitor.get("/catalogue"), "checkout"))

    assert "shop.overdue" in text
    assert "bank.paid" not in text
    assert "No matching events" in visitor.get("/catalogue?search=%00").text


def test_the_page_says_what_it_cannot_show():
    app = shop(None, serializer=OpaqueSerializer())

    assert "by the serializer Topic None (no broker)" in text_of(visitor_of(app).get("/catalogue"))
    assert "use --app" in visitor_of(app.operations).get("/catalogue").text
