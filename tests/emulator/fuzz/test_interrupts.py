"""Tests that Ctrl-C stops a run wherever it arrives."""

import gc
import os
import signal

import pytest

from emulator.fuzz.interrupts import heeding


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_keyboard_interrupt_that_python_swallows_still_stops_the_run():
    def callback(phase, info):
        if phase == "start" and not struck:
            struck.append(True)
            os.kill(os.getpid(), signal.SIGINT)

    struck, seen, before = [], [], signal.getsignal(signal.SIGINT)
    gc.callbacks.append(callback)
    try:
        with pytest.raises(KeyboardInterrupt):
            for number in heeding(range(10)):
                seen.append(number)
                if number == 3:
                    gc.collect()
    finally:
        gc.callbacks.remove(callback)
    assert struck and seen == [0, 1, 2, 3]
    assert signal.getsignal(signal.SIGINT) is before
