"""These tests change the machine's network, so they run only in the guest of ``.ci/verbs``."""

import ctypes
import gc
import importlib
import multiprocessing
import os
from pathlib import Path

import pytest

from ftruntime.ftar.waiting import Pace

from . import network

IN_GUEST = "IN_VERBS_GUEST" in os.environ
collect_ignore_glob = [] if IN_GUEST else ["test_*.py"]
if IN_GUEST:
    gc.set_threshold(50_000)  # frequent collections would slow the imports down


@pytest.fixture(scope="session")
def switch():
    if not IN_GUEST:
        pytest.skip("needs the guest of .ci/verbs")
    network.install()
    os.environ["FTHSDP_FTAR_LOOP"] = "native"  # or a CPU could fall back to the Python loop
    Pace.idle_s = 0.01  # all ranks poll on one emulated core
    if other := os.environ.get("OTHER_UCX"):
        dlopen = ctypes.CDLL(None).dlopen  # ctypes binds all symbols at once, and ucm needs one of ucs
        dlopen.restype = ctypes.c_void_p
        for name in ("ucm", "ucs", "uct", "ucp"):  # each needs those before it
            assert dlopen(bytes(Path(other, f"lib{name}.so.0")), os.RTLD_LAZY | os.RTLD_GLOBAL), name
    # All ranks are forks of this process, so that FTAR and nixl are imported once.
    importlib.import_module("ftruntime.ftar.communicator")
    importlib.import_module("ftruntime.ftar.transport.nixl_wire").ucx_library()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def ended_hosts(switch):
    yield
    for process in multiprocessing.active_children():
        process.kill()
        process.join()


@pytest.fixture(autouse=True)
def plugged_cables():
    yield
    for nic in network.NICS:
        nic.plug_in()
