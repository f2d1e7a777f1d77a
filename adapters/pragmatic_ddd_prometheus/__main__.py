"""Prints the Prometheus alert rules or the Grafana dashboard."""

import argparse
import sys
from importlib import resources

_FILES = {"alerts": "alerts.yml", "dashboard": "dashboard.json"}
_RUNBOOK = "docs/how-to/runbook.md"


def main() -> None:
    """Print the file that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m pragmatic_ddd_prometheus", description=__doc__)
    parser.add_argument("file", choices=_FILES)
    parser.add_argument(
        "--runbook-url",
        default=_RUNBOOK,
        metavar="URL",
        help="the address of the runbook that each alert links to (default: %(default)s)",
    )
    arguments = parser.parse_args()
    url = arguments.runbook_url
    if url.split() != [url] or "#" in url:
        parser.error(f"--runbook-url must be a URL without spaces or a #fragment, got {url!r}")
    file = resources.files("pragmatic_ddd_prometheus") / _FILES[arguments.file]
    sys.stdout.write(file.read_text("utf-8").replace(_RUNBOOK, url))


if __name__ == "__main__":
    main()
