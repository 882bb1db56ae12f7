"""A rank whose standard error is a full disk ends as it would without, and never hangs."""

import os
import subprocess
import sys

import pytest

from ftruntime.driver.process import FOR_GOOD, OWN_FAULT
from tests.ftruntime.stores.served import ROOT, TOKEN

PROGRAM = f"""
import threading
from ftruntime.driver import Driver, Settings
from ftruntime.protocol import effects as f
from ftruntime.stores import Where
from ftruntime.wire import Endpoint
from tests.ftruntime.driver.cluster import CONFIG
from tests.ftruntime.driver.toy import Toy

where = Where((Endpoint("127.0.0.1", 1),))
driver = Driver(Settings(CONFIG, 0, 0, 0, where, "{TOKEN}", "lo"), Toy(0))

def fail():
    raise OSError(28, "No space left on device")

driver.loop.soon(%s)
driver.start()
threading.Event().wait()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "status"),
    [("fail", OWN_FAULT), ("lambda: driver.exit(f.Exit('fenced', restart=False))", FOR_GOOD)],
)
def test_a_rank_exits_although_its_standard_error_cannot_be_written(what, status):
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM % what], stderr=full, timeout=60, cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )  # fmt: skip
    assert done.returncode == status
