"""Sphinx configuration for `make docs`."""

import os
import sys
from importlib.metadata import version as version_of
from pathlib import Path

from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

project = "pragmatic-ddd"
author = "The pragmatic-ddd contributors"
copyright = f"2026, {author}"
release = version_of("pragmatic-ddd")
version = ".".join(release.split(".")[:2])

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.doctest",
    "sphinx.ext.intersphinx",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "import_paths",
    "readable_api",
    "search_entries",
]
# Source links add a page for each module, which is slow. `make docs QUICK=1` omits them.
if not os.environ.get("QUICK"):
    extensions.append("sphinx.ext.viewcode")
exclude_patterns = ["adr/template.md"]

myst_enable_extensions = ["colon_fence", "deflist", "fieldlist"]
myst_heading_anchors = 3

# A default for "members" would override the lists of members in the pages.
autodoc_default_options = {"show-inheritance": True}
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
napoleon_google_docstring = True
napoleon_numpy_docstring = False
napoleon_use_ivar = True
napoleon_attr_annotations = False  # the signature has the types, in their short form
add_module_names = False
maximum_signature_line_length = 88
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

# Sphinx downloads these inventories, so only `make docs ONLINE=1` uses them.
if os.environ.get("ONLINE"):
    intersphinx_mapping = {
        "python": ("https://docs.python.org/3", None),
        "sqlalchemy": ("https://docs.sqlalchemy.org/en/20", None),
    }
    intersphinx_timeout = 10

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["_static"]
html_css_files = ["contents.css", "tables.css"]
# Sphinx opens a relative path from the working directory.
html_search_scorer = str(Path(__file__).parent / "_ext" / "search_scorer.js")

# In a block with prompts, the button copies only the commands.
copybutton_prompt_text = "$ "
copybutton_line_continuation_character = "\\"


def _link_to_upgrading(_app: Sphinx, _path: Path, _page: str, content: list[str]) -> None:
    """Point the changelog's links to the page that includes UPGRADING.md."""
    content[0] = content[0].replace("](UPGRADING.md", "](docs/upgrading.md")


def setup(app: Sphinx) -> None:
    """Register the listeners of this site."""
    app.connect("include-read", _link_to_upgrading)
