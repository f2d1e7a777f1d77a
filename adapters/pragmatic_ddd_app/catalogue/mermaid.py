"""A catalogue as a Mermaid flowchart."""

import re

from pragmatic_ddd_app.catalogue.model import Catalogue


def mermaid_of(catalogue: Catalogue) -> list[str]:
    """Return the lines of a diagram that leads from events to their subscribers and sagas."""
    lines = ["flowchart LR"]
    is_saga = {
        receiver.name: receiver.is_saga
        for event in catalogue.events
        for receiver in event.receivers
    }
    nodes = {name: f"s{number}" for number, name in enumerate(sorted(is_saga))}
    for name, node in nodes.items():
        shape = f"[[{_label(name, 'saga')}]]" if is_saga[name] else f"[{_label(name)}]"
        lines.append(f"  {node}{shape}")
    for number, event in enumerate(catalogue.events):
        node, topics = f"e{number}", [f"topic {topic}" for topic in event.topics]
        lines.append(f"  {node}([{_label(event.name, *topics, *event.schedules)}])")
        lines += [f"  {nodes[name]} -->|broadcasts| {node}" for name in event.broadcast_by]
        for receiver in event.receivers:
            event_arrow = "-->|starts|" if receiver.starts else "-->"
            arrow = "-.->|timeout|" if receiver.is_timeout else event_arrow
            lines.append(f"  {node} {arrow} {nodes[receiver.name]}")
    return lines


def _label(*lines: str) -> str:
    """Quote text, with an entity code for whatever could be Mermaid, Markdown or HTML syntax."""
    # Mermaid finds the statement "direction LR" even inside quotes.
    unsafe = r"[^A-Za-z0-9 ./-]|^[^A-Za-z]|(?<=direction) "
    escaped = [re.sub(unsafe, lambda match: f"#{ord(match[0])};", line) for line in lines]
    return '"' + "<br>".join(escaped) + '"'
