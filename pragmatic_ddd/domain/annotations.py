"""Reads signatures and annotations that may contain undefined names.

An annotation needs no quotes to name a class that is defined later or imported only for type
checking. By default, ``inspect`` then raises ``NameError``.
"""

import annotationlib
import inspect
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature, with a ``ForwardRef`` for each undefined name."""
    return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)


def annotations_of(owner: type) -> dict[str, Any]:
    """Return the class's own annotations, with a ``ForwardRef`` for each undefined name."""
    return annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF)
