"""The injector for real processes strikes each fault once, at its onset and its target."""

import ctypes
import os
import subprocess
import sys
import threading
import time

import pytest

from faultinject.live import effects
from faultinject.live.driver import _range_bytes
from faultinject.live.injector import Injector, acted_file, has_acted
from ftruntime.driver.peers.links import RangeOffer
from ftruntime.launch.hook import SITE
from ftruntime.protocol import messages as m
from ftruntime.wire import Frame


@pytest.fixture
def ranks(tmp_path):
    """Makes the injectors of ranks 0/0 and 1/0, and the list of those that a fault has struck."""
    (tmp_path / "lives").mkdir()

    def make(fault):
        struck = []
        table = {fault["kind"]: lambda injector, fault: struck.append(injector.address())}
        return *(Injector([fault], tmp_path, lambda r=r: (r, 0), table) for r in range(2)), struck

    return make


def test_a_fault_strikes_its_target_once_from_its_step_on(ranks):
    first, second, struck = ranks({"kind": "crash", "rank": [1, 0], "step": 3, "phase": "apply"})
    first.reached("apply.begin", 3)
    second.reached("apply.begin", 2)
    second.reached("apply.done", 3)
    assert not struck
    for step in (4, 5):
        second.reached("apply.begin", step)
    assert struck == [(1, 0)]


def test_a_waiting_fault_is_taken_as_often_as_its_count_by_all_processes_together(ranks):
    first, second, _ = ranks({"kind": "corrupt_range", "rank": [1, 0], "point": "vote.yes", "count": 2})
    assert not second.take("corrupt_range")
    second.reached("vote.yes", 0)
    assert not first.take("corrupt_range") and first.take("corrupt_range", (1, 0))
    assert second.take("corrupt_range") and not second.take("corrupt_range")


@pytest.mark.parametrize(
    ("fault", "seconds"),
    [
        ({"kind": "loader_stuck", "duration": 1000}, 1000),
        ({"kind": "loader_slow", "duration": 1000, "seconds": 70}, 70),
        ({"kind": "loader_killed", "seconds": 50}, 50),
    ],
)
def test_a_loader_delays_the_steps_of_its_own_rank(ranks, monkeypatch, fault, seconds):
    *injectors, _ = ranks({**fault, "rank": [1, 0], "point": "compute.launch"})
    injectors[1].reached("compute.launch", 0)
    monkeypatch.setattr(effects.multiprocessing, "active_children", list)
    for injector, expected in zip(injectors, (0, seconds), strict=True):
        monkeypatch.setattr(time, "sleep", (slept := []).append)
        assert list(effects.steps(injector, "a")) == ["a"] and sum(slept) == pytest.approx(expected, rel=0.1)


def test_only_the_frames_of_ranges_are_taken_for_ranges():
    assert _range_bytes(Frame(m.RangeData("lineage", 0, 0, 1), (b"state",))) == 5
    assert _range_bytes(Frame(RangeOffer(b"agent", 4096, 7, m.RangeData("lineage", 0, 0, 1)))) == 7
    assert not _range_bytes(Frame(m.Tap(1, 1, 0), (b"sums",)))


def test_the_effects_load_in_a_python_without_libraries():
    program = "import _fthsdp; assert _fthsdp.load('faultinject.live.effects').EFFECTS['zombie']"
    subprocess.run([sys.executable, "-S", "-c", program], cwd=SITE, check=True)


@pytest.mark.real_time
def test_a_zombie_has_acted_when_any_thread_runs_again(tmp_path, monkeypatch):
    """Its driver may end the process at once, since it finds itself fenced."""
    monkeypatch.delattr("operator.call")  # as in Python 3.10, which a tested job may have
    injector = Injector([{"kind": "zombie", "delay": 0.5}], tmp_path, lambda: (0, 0), {})
    marker = acted_file(tmp_path, 0)
    marker.parent.mkdir(exist_ok=True)
    libc, mark = ctypes.PyDLL(None), ctypes.create_string_buffer(1)

    def is_marked():
        """Unlike ``has_acted``, this keeps the interpreter lock, so the zombie cannot write meanwhile."""
        descriptor = libc.open(bytes(marker), os.O_RDONLY)
        libc.read(descriptor, mark, 1)
        libc.close(descriptor)
        return mark.raw == b"\1"

    frozen = threading.Thread(target=injector.freeze_as_zombie, args=(injector.faults[0],))
    before = time.monotonic()
    frozen.start()
    while frozen.is_alive():
        now = time.monotonic()
        assert now < before + 0.5 or is_marked(), "this thread was frozen too, and has woken first"
        before = now
    assert has_acted(tmp_path, 0)
