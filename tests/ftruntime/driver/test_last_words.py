"""Tests that a store client with its own thread delivers the last requests of a process that exits
cleanly."""

import msgspec

from examples.backends.acme.store import SqliteBackend
from ftruntime.driver import Driver, Settings
from ftruntime.stores import Where
from tests.ftruntime.stores.served import TOKEN

from .cluster import CONFIG
from .rank import train
from .toy import Toy

STEPS = 4


def test_a_clean_exit_records_the_last_checkpoint_and_releases_the_lease(tmp_path):
    where = Where((), "examples.backends.acme.store:connect", str(tmp_path / "store.db"))
    alone = {"replicas": 1, "ranks_per_replica": 1, "checkpoint_every": STEPS}
    config, toy = msgspec.structs.replace(CONFIG, **alone), Toy(0)
    driver = Driver(Settings(config, 0, 0, 0, where, TOKEN, checkpoints=tmp_path), toy)
    train(driver, toy, STEPS)
    driver.checkpoint_writer._disk.join()  # as the end of a process does
    view, _ = SqliteBackend(where.path, config.job).look()
    (saved,) = view.head.checkpoints
    assert saved.step == STEPS and not view.leased
    assert len(list(tmp_path.glob(f"*/{saved.name}/recorded.json"))) == 1
