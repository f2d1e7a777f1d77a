"""Draw the README's chart from the report of ``make bench-peers``.

python -m tests.benchmarks.chart [REPORT [SVG]]
"""

import argparse
import json
from pathlib import Path
from typing import Any

_LIBRARIES = ("pragmatic-ddd", "txoutbox", "faststream-outbox")
_WORKLOADS = {"unique": "One event per aggregate", "hot_100": "100 aggregates"}

# No background: these colors are legible on both white and near-black pages.
_TEXT, _OURS, _PEER = "#767f89", "#2f81f7", "#8c959f"
_WIDTH, _LABELS, _LONGEST_BAR, _ROW = 680, 190, 420, 26


def chart(report: dict[str, Any]) -> str:
    """Return an SVG with one bar per workload and library, on a common scale from zero."""
    rates = {
        (workload, library): report["rates"][
            f"events_per_second.peers.{workload}.{library.replace('-', '_')}"
        ]
        for workload in _WORKLOADS
        for library in _LIBRARIES
    }
    title = f"Events per second, draining {report['rows']:,} rows from PostgreSQL (no broker)"
    parts = [f"<title>{title}</title>", _text(0, 18, title, 'font-size="16" font-weight="600"')]
    y = 18
    for workload, heading in _WORKLOADS.items():
        y += _ROW + 10
        parts.append(_text(0, y, heading, 'font-weight="600"'))
        for library in _LIBRARIES:
            y += _ROW
            rate = rates[workload, library]
            width = round(rate / max(rates.values()) * _LONGEST_BAR)
            label = f"{library} {report['versions'].get(library, '')}".strip()
            color = _OURS if library == _LIBRARIES[0] else _PEER
            parts += [
                _text(_LABELS - 10, y, label, 'text-anchor="end"'),
                f'<rect x="{_LABELS}" y="{y - 14}" width="{width}" height="18" fill="{color}"/>',
                _text(_LABELS + width + 8, y, f"{round(rate, -2):,.0f}", 'text-anchor="start"'),
            ]
    opening = (
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" width="{_WIDTH}" '
        f'viewBox="0 0 {_WIDTH} {y + 12}" font-family="Helvetica, Arial, sans-serif" '
        f'font-size="14" fill="{_TEXT}">'
    )
    return "\n  ".join([opening, *parts]) + "\n</svg>\n"


def _text(x: int, y: int, text: str, attributes: str) -> str:
    return f'<text x="{x}" y="{y}" {attributes}>{text}</text>'


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.chart")
    parser.add_argument("report", nargs="?", type=Path, default="build/bench-peers.json")
    parser.add_argument("svg", nargs="?", type=Path, default="docs/images/drain.svg")
    arguments = parser.parse_args()
    if not arguments.report.is_file():
        parser.error(f"{arguments.report} does not exist: run make bench-peers first")
    arguments.svg.write_text(chart(json.loads(arguments.report.read_text())))
    print(f"written to {arguments.svg}")


if __name__ == "__main__":
    main()
