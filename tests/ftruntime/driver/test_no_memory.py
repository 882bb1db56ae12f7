"""Where there is no memory for a copy of the state, a checkpoint is skipped and the training goes on."""

import threading

import msgspec
import pytest

from ftruntime.driver import Driver, Settings
from ftruntime.system.memory import Pool
from tests.ftruntime.stores.served import TOKEN

from .cluster import CONFIG
from .hosts import EmbeddedHost
from .rank import train
from .toy import Toy

STEPS = 6


class Short(Pool):
    """Has nothing for the copying thread until ``left`` copies were refused."""

    def __init__(self, left):
        super().__init__()
        self.left = left

    def take(self, size):
        if self.left and threading.current_thread().name.startswith("ft-copy"):
            self.left -= 1
            raise MemoryError(f"{size} bytes of host memory: Cannot allocate memory")
        return super().take(size)


@pytest.fixture
def store(tmp_path):
    made = EmbeddedHost(tmp_path / "store")
    yield made
    made.close()


def test_a_checkpoint_is_skipped_and_reported_when_its_copy_finds_no_memory(store, tmp_path, capfd):
    """The initial state and the first checkpoint: later ones are written."""
    alone = {"replicas": 1, "ranks_per_replica": 1, "checkpoint_every": 2}
    config, toy = msgspec.structs.replace(CONFIG, **alone), Toy(0)
    driver = Driver(Settings(config, 0, 0, 0, store.where, TOKEN, checkpoints=tmp_path / "kept"), toy)
    driver.device.state.memory.pool = Short(2)
    train(driver, toy, STEPS)
    driver.checkpoint_writer._disk.join()
    assert toy.updates[0] == STEPS
    kept = {path.parent.name.split("-")[1] for path in (tmp_path / "kept").glob("*/step-*/*.shard")}
    assert kept and kept <= {"4", "6"}  # the last one may be under way when the rank ends
    assert "checkpoint step-2-" in (said := capfd.readouterr().err)
    assert "no memory for a copy of the state: " in said and "Cannot allocate memory" in said
