"""This runtime does what any fault tolerant runtime must, seen from outside."""

from __future__ import annotations

from .compared_jobs import Ours
from .runtimes import EitherRuntime


class TestFthsdp(EitherRuntime):
    system = Ours
