"""Messages on standard error. A full disk or a closed pipe there must not end a process."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator


def plain(text: str) -> str:
    """Return ``text`` with its control characters escaped, since it may quote a script or a peer."""
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


def say(line: str) -> None:
    """Write ``line`` to standard error, in one piece."""
    with ignoring_write_errors():
        print(plain(line) + "\n", end="", file=sys.stderr, flush=True)


@contextlib.contextmanager
def ignoring_write_errors() -> Iterator[None]:
    """Suppress the errors of writes to standard error in this block, such as that of a closed pipe."""
    try:
        yield
    except BrokenPipeError:  # output left in the buffer would turn the exit status into 120 (!)
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stderr.fileno())
        os.close(nowhere)
    except (OSError, ValueError):
        pass
