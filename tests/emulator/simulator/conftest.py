from contextlib import closing

import pytest

from emulator.simulator.client import Simulator


@pytest.fixture(scope="session")
def simulator():
    with closing(Simulator()) as made:
        made.server = ("tests.emulator.simulator.planting",)
        yield made
