"""Sphinx extension: a link finds an entry by any import path of its object.

Several packages export the same name, but the reference describes it only once.
"""  # noqa: INP001  # Sphinx imports it from this folder

import functools
import pkgutil

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util.nodes import make_refnode


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the hook."""
    app.connect("missing-reference", _link_by_object)
    return {"parallel_read_safe": True}


def _link_by_object(
    app: Sphinx, env: BuildEnvironment, link: pending_xref, content: nodes.TextElement
) -> nodes.reference | None:
    path = link["reftarget"]
    if link.get("refdomain") != "py" or not path.startswith("pragmatic_ddd"):
        return None
    target = _imported(path)
    suffix = "." + path.rpartition(".")[2]
    for name, entry in env.domains.python_domain.objects.items():
        if target is not None and name.endswith(suffix) and _imported(name) == target:
            return make_refnode(app.builder, link["refdoc"], entry.docname, entry.node_id, content)
    return None


@functools.cache
def _imported(path: str) -> object:
    # The last name is read as an attribute, because a function can have the name of a submodule.
    owner, _, name = path.rpartition(".")
    try:
        return getattr(pkgutil.resolve_name(owner), name)
    except ImportError, AttributeError, ValueError:
        return None
