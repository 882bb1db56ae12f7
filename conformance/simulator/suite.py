"""Tests the installed runtime through drawn histories (simulator/README.md). It needs no fixture:

class TestRuntime(SimulatorConformance):
    examples = 500
"""

from contextlib import closing
from functools import partial
from pathlib import Path
from typing import ClassVar

import hypothesis
import pytest
from hypothesis import Phase
from hypothesis import strategies as st

from conformance.broken import Broken
from conformance.examples import example_settings
from conformance.suite import Conformance
from emulator.simulator.client import Simulator
from emulator.simulator.draw import numbered
from emulator.simulator.history import History, dumps
from emulator.simulator.reduce import reduced, write_failure


class SimulatorConformance(Conformance):
    """Runs the launcher, nodes, store, drivers, checkpoints and Trainer through ``examples`` histories."""

    CAPABILITIES: ClassVar = {}
    examples: ClassVar[int] = 100

    @pytest.mark.randomised
    @pytest.mark.timeout(0)  # the simulator limits each history
    def test_g11_no_history_loses_work_or_misleads_the_user(self, tmp_path: Path) -> None:
        simulator = Simulator()
        failures: dict[str, Broken] = {}  # Hypothesis runs a failing example again

        # Hypothesis chooses whole histories, or it would spend a few dozen examples on variants of its first.
        @hypothesis.seed(self.seed)
        @hypothesis.settings(example_settings(self.examples), phases=[Phase.generate])
        @hypothesis.given(history=st.integers(0, 1 << 32).map(partial(numbered, self.seed)))
        def holds(history: History) -> None:
            if not failures and simulator.run(history).findings:
                small = reduced(history, simulator.run)
                outcome = simulator.run(small)
                lines = [*dumps(small).splitlines(), write_failure(tmp_path, history, small, outcome)]
                failures[dumps(history)] = Broken("no finding", str(outcome.findings[0]), lines)
            if broken := failures.get(dumps(history)):
                raise broken

        with closing(simulator):
            holds()
