"""Reads signatures and annotations that may contain undefined names.

Since Python 3.14, an annotation needs no quotes to name a class that is defined later or imported
only for type checking. By default, ``inspect`` then raises ``NameError``.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):
    import annotationlib


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature, with a ``ForwardRef`` for each undefined name."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def annotations_of(owner: type) -> dict[str, Any]:
    """Return the class's own annotations, with a ``ForwardRef`` for each undefined name."""
    if sys.version_info >= (3, 14):
        return annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF)
    return inspect.get_annotations(owner)
