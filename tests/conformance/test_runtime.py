"""This runtime does what any fault tolerant runtime must, seen from outside."""

import pytest

from .compared_jobs import Ours
from .runtimes import EitherRuntime


@pytest.mark.slow
class TestFthsdp(EitherRuntime):
    system = Ours
