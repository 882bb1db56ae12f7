"""Reads the signatures of a user's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of ``function``, whose annotations may have names that only a type checker
    imports. By default, ``inspect.signature`` raises NameError for those."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
