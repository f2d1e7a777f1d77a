"""``pragmatic-ddd events export``."""

import dataclasses
import json
import shutil
import subprocess
import sys
import types
from pathlib import Path

import jsonschema
import pytest

from examples.checkout.composition_root import create_app
from examples.checkout.settings import Settings
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.adapters.app.catalogue.shop import ODD_NAME, OpaqueSerializer, Part, Placed, shop
from tests.adapters.cli.test_commands import cli
from tests.support import servers
from tests.support.script import ROOT

__all__ = ["cli"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

PARSER_VERSION = "3.6.6"


@pytest.fixture
def export(cli, monkeypatch):
    def run(app, kind="asyncapi"):
        monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))
        return cli(f"events export --app shop:app --format {kind}")

    return run


def routes(document):
    return sorted(
        (operation["channel"]["$ref"].removeprefix("#/channels/"), operation["summary"])
        for operation in document["operations"].values()
    )


def test_asyncapi_lists_what_is_sent_and_received_on_each_channel(export):
    assert routes(export(shop()).json) == [
        ("bank", "Subscriber book handles bank.paid."),
        ("cards", "Subscriber book handles bank.paid."),
        ("local", "Saga checkout starts with shop.placed."),
        ("local", "Subscriber announce handles shop.placed."),
        ("public", "The application publishes shop.placed."),
        ("shop", f"Subscriber {ODD_NAME} handles reviews.rated."),
        ("shop", "The application may publish shop.placed."),
        ("shop", "The application publishes shop.closed."),
        ("timeouts", "Saga checkout handles shop.overdue."),
    ]


def test_descriptions_are_the_users_docstrings_and_declarations(export):
    document = export(shop()).json
    parts = [*document["operations"].values(), *document["components"]["messages"].values()]

    assert {part["description"] for part in parts if "description" in part} == {
        "An order was <i>placed</i>.",
        "Books the payment.",
        "Broadcast by subscriber `announce`.",
        "Cancels the order.",
        "Collects the payment.",
        "Recurs as `nightly: 0 3 * * * (UTC)`.",
    }


def test_generated_docstrings_and_the_host_of_the_source_are_omitted(export):
    @dataclasses.dataclass
    class Mailer:
        credentials: str = "hunter2"

        def __call__(self, event): ...

    app = shop(None, source="https://127.0.0.1/shop")
    app.subscriber("mail", event_type=Placed)(Mailer())
    app.subscriber("collect", event_type=Placed)([].append)

    document = export(app).json

    assert document["info"]["title"] == "shop"
    assert "127.0.0.1" not in str(document)
    for name in ("mail", "collect"):
        assert "description" not in document["operations"][f"{name}.receive.shop.placed"]


def test_topic_settings_change_the_channels_and_the_version(export):
    document = export(shop(settings={"event.topic.shop.closed": "timeouts"})).json

    assert [document["channels"][key]["address"] for key in ("timeouts", "timeouts_")] == [
        "timeouts",
        None,
    ]
    assert document["info"] != export(shop()).json["info"] == export(shop()).json["info"]


def test_without_a_broker_events_have_no_server_and_no_address(export):
    document = export(shop(None)).json

    assert "servers" not in document
    addresses = {key: channel["address"] for key, channel in document["channels"].items()}
    assert addresses == {"local": None, "timeouts": None, "public": "public"}


@pytest.mark.parametrize(
    ("broker", "settings", "header"),
    [
        ("redis://127.0.0.1:63799", {"redis.password": "hunter2"}, "ce_type"),
        ("amqp://shop:hunter2@127.0.0.1", {}, "cloudEvents_type"),
        (
            "rocketmq://127.0.0.1:9876",
            {"rocketmq.access-key": "hunter2", "rocketmq.secret-key": "hunter2"},
            "ce_type",
        ),
        (None, {}, "payload"),
    ],
)
def test_no_format_has_an_address_or_a_password(export, broker, settings, header):
    app = shop(broker, settings=settings, source="https://shop:hunter2@127.0.0.1/?key=hunter2")

    assert header in export(app).out
    for kind in ("asyncapi", "jsonschema", "mermaid"):
        result = export(app, kind)
        assert (result.code, result.err) == (0, "")
        assert "hunter2" not in result.out
        assert "127.0.0.1" not in result.out


@pytest.mark.parametrize(
    ("kind", "pointer"),
    [
        ("jsonschema", "#/definitions/shop.placed"),
        ("asyncapi", "#/components/messages/shop.placed/payload"),
    ],
)
def test_a_recursive_payload_validates_inside_the_document(export, kind, pointer):
    validator = jsonschema.Draft7Validator(export(shop(), kind).json | {"$ref": pointer})
    event = Placed(aggregate_id="1", lines=[], kit=Part([Part([])]))
    payload = json.loads(OrjsonEventSerializer(EventTypeRegistry(Placed)).serialize(event))

    validator.validate(payload)
    assert not validator.is_valid(payload | {"kit": {"parts": [{"parts": 1}]}})


def test_a_custom_serializer_has_schemas_only_with_schema_of(export):
    app = shop(serializer=(serializer := OpaqueSerializer()))

    export(app, "jsonschema").assert_error(2, "add a method schema_of")
    result = export(app)
    assert "payloads are omitted" in result.err
    assert "payload" not in result.json["components"]["messages"]["shop.placed"]

    serializer.schema_of = lambda event: {"title": event.__name__}
    assert export(app, "jsonschema").json["definitions"]["bank.paid"]["title"] == "Paid"


def test_a_subclass_that_changes_the_payload_does_not_inherit_the_schemas(export):
    class Renaming(OrjsonEventSerializer):
        def serialize(self, event):
            return super().serialize(event).replace(b'"kit"', b'"set"')

    app = shop(serializer=Renaming(shop().outbox.encoding.serializer.registry))

    export(app, "jsonschema").assert_error(2, "add a method schema_of")


def test_a_channel_says_that_it_has_a_foreign_format(export):
    channels = export(shop(formats={"bank": lambda _: None})).json["channels"]

    assert "also carries messages in a foreign format" in channels["bank"]["description"]
    assert "description" not in channels["cards"]


def test_mermaid_links_events_to_their_receivers_and_escapes_names(export):
    header, odd, *lines = map(str.strip, export(shop(), "mermaid").out.splitlines())

    assert header == "flowchart LR"
    assert not set(odd.removeprefix('s0["').removesuffix('"]')) & set('"<>`*%$')
    assert {
        's3[["checkout<br>saga"]]',
        'e0(["bank.paid<br>topic bank<br>topic cards"])',
        "e0 --> s2",
        "e3 -.->|timeout| s3",
        "e4 -->|starts| s3",
        "s1 -->|broadcasts| e5",
    } <= set(lines)


def test_export_needs_an_application_and_a_known_format(cli):
    cli("events export").assert_error(2, "events export needs --app")
    cli("events export --format yaml").assert_error(2, "asyncapi")


@pytest.mark.slow
@pytest.mark.package_index
@pytest.mark.timeout(300)
def test_the_official_parser_accepts_the_asyncapi_documents(export):
    if shutil.which("npm") is None and not servers.is_required("npm"):
        pytest.skip("needs npm")
    folder = ROOT / "build" / f"asyncapi-parser-{PARSER_VERSION}"
    if not (folder / "package-lock.json").exists():
        install = ["npm", "install", "--ignore-scripts", "--no-audit", "--prefix", folder]
        subprocess.run([*install, f"@asyncapi/parser@{PARSER_VERSION}"], check=True)
    apps = [
        create_app(Settings()),
        create_app(Settings(broker_url="kafka://127.0.0.1:29092")),
        create_app(Settings(broker_url="rocketmq://127.0.0.1:9876", service="payments")),
        shop("amqp://127.0.0.1"),
        shop(None),
        shop(serializer=OpaqueSerializer()),
    ]
    documents = [export(app).json for app in apps]
    broken = documents[0] | {"channels": {}}

    command = ["node", shutil.copy(Path(__file__).with_name("validate.cjs"), folder)]
    output = subprocess.check_output(command, input=json.dumps([*documents, broken]), text=True)

    *problems, problems_of_broken = json.loads(output)
    assert problems == [[]] * len(apps)
    assert problems_of_broken
