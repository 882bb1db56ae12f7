"""A rank whose store cannot be reached says so, and goes on trying."""

import socket
import time

import pytest

from ftruntime.driver import Driver, Settings
from ftruntime.driver.handlers import wait_reports as waits
from ftruntime.stores import where
from tests.ftruntime.stores.served import TOKEN

from .cluster import CONFIG
from .toy import Toy


@pytest.fixture
def store():
    """The address of a port that is ours, and at which nothing listens."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


@pytest.mark.real_time
def test_a_rank_that_cannot_reach_the_store_says_so_in_one_line(store, monkeypatch, capfd):
    reason = "connection refused"
    monkeypatch.setattr(waits, "TICK_S", 0.01)
    driver = Driver(Settings(CONFIG, 1, 0, 0, where(store), TOKEN), Toy(0, len(CONFIG.ftar.buckets)))
    driver.start()
    reported, end = "", time.monotonic() + 60
    while reason not in reported and time.monotonic() < end:
        time.sleep(0.05)
        reported += capfd.readouterr().err
    driver.stop()
    assert f"replica 1 waits for the store at {store}: " in reported
    assert reason in reported and "Traceback" not in reported
