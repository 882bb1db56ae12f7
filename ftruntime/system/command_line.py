"""What all commands share: their exit statuses, and the error for bad input."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

OK, WRONG, BAD_INPUT, INTERRUPTED = 0, 1, 2, 130
SHADOWED = ("faultinject", "conformance", "emulator")  # packages of ours whose names a user's may have


class UserError(click.ClickException):
    """Raised for bad input, with one line that names the value and the remedy. The exit status is 2."""

    exit_code = BAD_INPUT

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.ctx = click.get_current_context(silent=True)


@contextmanager
def as_user_errors(*kinds: type[Exception]) -> Iterator[None]:
    """Raise errors of these ``kinds`` as UserError, with the same message."""
    try:
        yield
    except kinds as error:
        raise UserError(str(error)) from None


class Amount(click.FloatRange):
    """A range of numbers that refuses "nan", which passes every comparison of click's."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if math.isnan(number := super().convert(value, param, ctx)):
            self.fail("nan is no number; give one", param, ctx)
        return number


def one_line(text: str) -> str:
    """Return ``text`` without line breaks, and with control characters escaped."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in " ".join(text.split()))
