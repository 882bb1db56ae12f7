"""Seeing a process end, with and without the help of Python's own library."""

import os
import subprocess
from multiprocessing.connection import wait

import pytest

from ftruntime.launch.ranks.pidfd import _by_number, pidfd


@pytest.mark.parametrize("opened", [pidfd, _by_number])
def test_the_descriptor_is_readable_when_the_process_has_ended(opened):
    process = subprocess.Popen(["sleep", "600"])
    descriptor = opened(process.pid)
    assert not os.get_inheritable(descriptor)
    assert wait([descriptor], 0) == []
    process.kill()
    assert wait([descriptor], 30) == [descriptor]
    os.close(descriptor)
    process.wait()
    with pytest.raises(OSError):
        opened(process.pid)
