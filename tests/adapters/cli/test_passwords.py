"""The command line never repeats a password. All addresses are closed loopback ports."""

import pytest

from pragmatic_ddd_cli import main
from pragmatic_ddd_cli.targets import opened
from pragmatic_ddd_cli.terminal import CommandError
from tests.support.passwords import assert_hidden, passwords

# The oldest supported typer imports names that click has deprecated.
pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


def url_of(text):
    with opened(None, text, None) as target:
        return target.operations.store.engine.url


@pytest.mark.parametrize(
    "template",
    [
        "postgresql://ops:{}@127.0.0.1:1/shop",
        "postgresql://ops@eu:{}@127.0.0.1/shop?sslmode=require",
        "mysql://ops:{}@127.0.0.1",
    ],
)
def test_a_database_password_is_read_exactly_or_rejected_without_showing_it(template):
    for password in passwords(60):
        try:
            url = url_of(template.replace("{}", password))
        except CommandError as error:
            shown = error
            assert "%40" in str(shown)
        else:
            shown = url
            assert url.host == "127.0.0.1"
            assert url.password == password or "%" in password
        assert_hidden(password, shown)


def test_an_at_sign_in_an_option_is_not_taken_for_the_end_of_a_password():
    url = url_of("postgresql://ops:secret@127.0.0.1:1/shop?application_name=a@b\n")

    assert (url.host, url.query["application_name"]) == ("127.0.0.1", "a@b")
    with pytest.raises(CommandError, match="%40"):
        url_of("postgresql://127.0.0.1:1/shop?password=a@127.0.0.1")


@pytest.mark.parametrize("rest", ["&zqjjjj=zqkkkk", "&zqjjjj zqkkkk=1"])
@pytest.mark.parametrize("driver", ["postgresql", "postgresql+asyncpg", "mysql", "mysql+aiomysql"])
def test_a_password_that_is_split_at_an_ampersand_is_not_revealed(driver, rest, capsys):
    url = f"{driver}://ops@127.0.0.1:1/shop?password=zqxxxx{rest}"

    assert main(["status", "--database", url]) == 2

    error = capsys.readouterr().err
    assert "%26" in error
    assert_hidden(url, error)


def test_valid_options_may_follow_a_password():
    url = url_of("postgresql://ops@127.0.0.1:1/shop?password=a%26b&sslmode=require")

    assert (url.query["password"], url.query["sslmode"]) == ("a&b", "require")


@pytest.mark.parametrize(
    "words",
    ["{}", "status {}", "status --app {}", "status --app={}", "run --app shop:app --database={}"],
)
def test_a_url_in_the_wrong_place_is_not_repeated(words, capsys):
    for password in passwords(5):
        url = f"postgresql://ops:{password}@127.0.0.1:1/shop"

        assert main([word.replace("{}", url) for word in words.split()]) == 2
        assert_hidden(password, capsys.readouterr().err)
