"""Draws the samples of a soak, with one panel for each quantity."""

from collections.abc import Iterator, Sequence

from tests.acceptance.soak.growth import LIMITS, Sample

# No background: these colors are legible on both white and near-black pages.
_TEXT = "#767f89"
_COLORS = ("#2f81f7", "#d1770f", "#2da44e", "#a371f7")
_WIDTH = 680
_LEFT = 60
_PLOT_WIDTH = 470
_PLOT_HEIGHT = 80
_PANEL_HEIGHT = 135


def chart(samples: Sequence[Sample]) -> str:
    """Return an SVG. A panel shows its four largest series, on a scale from zero."""
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" role="img" width="{_WIDTH}" '
            f'viewBox="0 0 {_WIDTH} {len(LIMITS) * _PANEL_HEIGHT}" '
            f'font-family="Helvetica, Arial, sans-serif" font-size="12" fill="{_TEXT}">'
        ),
        "<title>Memory, threads, connections and rows during the soak</title>",
    ]
    for position, quantity in enumerate(LIMITS):
        parts.append(f'<g transform="translate({_LEFT} {position * _PANEL_HEIGHT + 28})">')
        parts += _panel(quantity, samples)
        parts.append("</g>")
    return "\n".join([*parts, "</svg>\n"])


def _panel(quantity: str, samples: Sequence[Sample]) -> Iterator[str]:
    minutes = [row["minute"] for row in samples]
    series = {
        name: [row["values"][quantity][name] for row in samples]
        for name in samples[0]["values"][quantity]
    }
    largest_first = sorted(series, key=lambda name: max(series[name]), reverse=True)
    top = max(series[largest_first[0]])
    yield f'<text y="-12" font-size="14" font-weight="600">{quantity}</text>'
    yield f'<path d="M0 0V{_PLOT_HEIGHT}H{_PLOT_WIDTH}" fill="none" stroke="{_TEXT}"/>'
    yield f'<text x="-6" y="4" text-anchor="end">{top:,.0f}</text>'
    yield f'<text x="-6" y="{_PLOT_HEIGHT + 4}" text-anchor="end">0</text>'
    for minute in range(15, int(minutes[-1]) + 1, 15):
        x = minute / minutes[-1] * _PLOT_WIDTH
        yield f'<text x="{x:.0f}" y="{_PLOT_HEIGHT + 15}" text-anchor="middle">{minute} min</text>'
    for rank, (name, color) in enumerate(zip(largest_first, _COLORS, strict=False)):
        points = " ".join(
            f"{minute / minutes[-1] * _PLOT_WIDTH:.0f},{(1 - value / top) * _PLOT_HEIGHT:.1f}"
            for minute, value in zip(minutes, series[name], strict=True)
        )
        yield f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>'
        yield f'<text x="{_PLOT_WIDTH + 12}" y="{rank * 17 + 8}" fill="{color}">{name}</text>'
