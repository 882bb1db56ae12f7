"""The conformance suite for runtimes on this one and on torchft, side by side.

    TORCHFT_PYTHON=PATH pytest benchmarks/suites/runtimes.py --conformance-report=report
    fthsdp conformance matrix report/report.json

PATH is an interpreter that has torchft. A test that torchft fails says what it does not promise; its own
documentation says as much of exactly-once.
"""

from tests.conformance.compared_jobs import Ours, TorchFT
from tests.conformance.runtimes import EitherRuntime


class TestFthsdp(EitherRuntime):
    system = Ours


class TestTorchft(EitherRuntime):
    system = TorchFT
    capabilities = frozenset({"stops"})  # its test rank reports an error before the vote, and does not die
