"""The supervisor of a tested job leaves no process behind."""

import subprocess
import sys

import pytest

SERVER = """
import os, time
from conformance.crashtest.submission import supervise

if os.fork() == 0:
    supervise(["sh", "-c", "sleep 600 & sleep 600"], None, ["/dev"], os.dup(1))
time.sleep(600)
"""


@pytest.mark.slow
def test_job_ends_when_the_test_that_started_it_is_killed():
    with subprocess.Popen([sys.executable, "-c", SERVER], stdout=subprocess.PIPE) as server:
        assert server.stdout.read(1).isdigit()
        server.kill()
        server.communicate(timeout=120)  # every process of the job holds the pipe open
