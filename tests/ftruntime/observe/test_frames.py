"""Reading the stack of a running thread. With garbage collection on, this crashes Python 3.11."""

import gc
import subprocess
import sys
import threading

import pytest

from ftruntime.observe import activity

SAMPLER = """
import gc, threading, time
from ftruntime.observe import activity

class Garbage:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        time.sleep(1e-4)

def deep(levels):
    return deep(levels - 1) if levels else time.sleep(0)

def wide(a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p):
    time.sleep(0)

def train():
    while True:
        deep(9), wide(*[[]] * 16)

thread = threading.Thread(target=train, daemon=True)
thread.start()
for sample in range(3000):
    gc.set_threshold(3 + sample % 17)
    Garbage()
    assert activity.place_of(activity.frame_of(thread.ident)) and gc.isenabled()
    time.sleep(0)
"""


@pytest.mark.slow
def test_a_finalizer_that_releases_the_gil_does_not_crash_the_sampler():
    subprocess.run([sys.executable, "-c", SAMPLER], check=True, timeout=120)


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="it collects only between instructions")
def test_no_garbage_is_collected_while_the_errors_of_threads_are_read(monkeypatch):
    collects = []
    monkeypatch.setattr(sys, "_current_exceptions", lambda: collects.append(gc.isenabled()) or {})
    assert activity.handled_error(threading.get_ident()) is None
    assert collects == [False] and gc.isenabled()
