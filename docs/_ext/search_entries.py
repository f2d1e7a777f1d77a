"""Sphinx extension: the search finds warning codes and settings, but not the design records.

The full-text search splits a name at its hyphens and dots, whereas an index entry matches as a
whole. The entries are added here, because GitHub would show their markup in the Markdown files.
Sphinx drops the entries of unchanged pages in an incremental build, so build with ``-E``.
"""  # noqa: INP001  # Sphinx imports it from this folder

import re

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.transforms import SphinxTransform

# For each page, the heading of the column that has the names, and the prefix of their anchors.
_CATALOGUES = {
    "reference/configuration": ("Key", "setting"),
    "reference/warnings": ("Code", "warning"),
}


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the transform and the hook."""
    app.add_transform(_IndexRows)
    app.connect("doctree-read", _omit_design_record)
    return {"parallel_read_safe": True}


class _IndexRows(SphinxTransform):
    """Gives the row of each warning code and setting an anchor and a main index entry."""

    default_priority = 700  # before Sphinx collects the index entries, at 850

    def apply(self, **_: object) -> None:
        if self.env.docname not in _CATALOGUES:
            return
        heading, kind = _CATALOGUES[self.env.docname]
        for table in self.document.findall(nodes.table):
            header, *rows = table.findall(nodes.row)
            if header[0].astext() == heading:
                for row in rows:
                    _index_row(row, kind)


def _index_row(row: nodes.row, kind: str) -> None:
    cell = row.next_node(nodes.entry)
    name = cell.astext()
    anchor = nodes.make_id(f"{kind}-{name}")
    spellings = [name]
    if kind == "setting" and "<" not in name:  # a key with a placeholder has no single variable
        variable = re.sub(r"[.-]", "_", name).upper()
        spellings.append(variable)
    row["ids"].append(anchor)
    cell += addnodes.index(entries=[("single", text, anchor, "main", None) for text in spellings])


def _omit_design_record(app: Sphinx, _page: nodes.document) -> None:
    """Keep the records from outranking the guides. The page that lists them stays searchable."""
    name = app.env.docname
    if name.startswith("adr/") and name != "adr/index":
        app.env.metadata[name]["no-search"] = ""
