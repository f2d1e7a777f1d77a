"""Prepares the current directory for the build of a release. It rewrites README.md in place.

``python -m tests.tooling.release OWNER/REPOSITORY TAG``
"""

import argparse
import re
import sys
import tomllib
from pathlib import Path

# Code is matched too, so that a call such as handlers[0](event) is not taken for a link.
_CODE_OR_LINK = re.compile(
    r"""
    (?P<code> ^```.*?^```$ | `[^`\n]+` )
    | (?P<opening> (?P<image> !\[ [^\]]* )? \]\( ) (?P<target> [^)\s]+ )
    """,
    re.MULTILINE | re.DOTALL | re.VERBOSE,
)
_URL_OR_ANCHOR = re.compile(r"[a-z]+:|#")


def with_absolute_links(markdown: str, repository: str, tag: str) -> str:
    """Point relative links and images to the tagged files, which PyPI does not serve."""
    pages_url = f"https://github.com/{repository}/blob/{tag}"
    # An image needs the file itself, not GitHub's page about it.
    files_url = f"https://raw.githubusercontent.com/{repository}/{tag}"

    def replace(match: re.Match[str]) -> str:
        if match["code"] or _URL_OR_ANCHOR.match(match["target"]):
            return match[0]
        base_url = files_url if match["image"] else pages_url
        return f"{match['opening']}{base_url}/{match['target']}"

    return _CODE_OR_LINK.sub(replace, markdown)


def main(arguments: list[str]) -> None:
    """Reject a tag that is not a release's version, then make the README's links absolute."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", help="the repository on GitHub, as OWNER/REPOSITORY")
    parser.add_argument("tag", help="the version in pyproject.toml, with the prefix v")
    options = parser.parse_args(arguments)

    pyproject = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
    version = pyproject["project"]["version"]
    if ".dev" in version:
        sys.exit(f"expected a release's version in pyproject.toml, got {version}")
    expected_tag = f"v{version}"
    if options.tag != expected_tag:
        sys.exit(f"expected the tag {expected_tag}, as in pyproject.toml, got {options.tag}")

    readme = Path("README.md")
    markdown = readme.read_text(encoding="utf-8")
    description = with_absolute_links(markdown, options.repository, options.tag)
    readme.write_text(description, encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
