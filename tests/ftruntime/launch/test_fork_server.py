"""What the crash test, the conformance suites and the tests' own ranks expect of their fork server."""

import atexit
import contextlib
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path

import psutil
import pytest

from ftruntime.launch.ranks.fork_server import Fork, ForkServers
from ftruntime.launch.ranks.pidfd import pidfd

pytestmark = pytest.mark.slow

PATH = [str(Path(__file__).parents[3])]
BOUND_S = 60
CLIENT = """
import signal, sys
from ftruntime.launch.ranks.fork_server import Fork, ForkServer
server = ForkServer("1", sys.path)  # without a reference, its connection would close and end it
print(server.fork(Fork(signal.pause), 2).pid, flush=True)
signal.pause()
"""


def evaluate(descriptor):
    connection = Connection(descriptor)
    while True:
        connection.send(eval(connection.recv()))


def leave():
    atexit.register(print, "finalized")
    sys.exit(3)


@pytest.fixture(scope="module")
def servers():
    with contextlib.closing(ForkServers()) as made:
        yield made


def start(servers, seed, **more):
    near, far = Pipe()
    with far:
        return servers.with_seed(seed, PATH).fork(Fork(evaluate, **more), 2, far.fileno()), near


def ask(started, expression):
    process, connection = started
    with connection:
        connection.send(expression)
        answer = connection.recv()
        process.kill()
        assert process.wait(BOUND_S) == -signal.SIGKILL
    return answer


def test_a_fork_collects_garbage_although_its_server_does_not(servers):
    started = start(servers, "1", preload=["gc"], prepare=partial(exec, "import gc; gc.was = gc.isenabled()"))
    assert ask(started, "(gc := sys.modules['gc']).was, gc.isenabled()") == (False, True)


def test_a_fork_has_what_was_asked_for_and_the_signal_handlers_of_a_new_process(servers, tmp_path):
    started = start(
        servers, "1", environment={"A": "b"}, folder=str(tmp_path), path=["x"], preload=["colorsys"],
        prepare=partial(signal.signal, signal.SIGTERM, signal.SIG_IGN),
    )  # fmt: skip
    seen = "dict(os.environ), os.getcwd(), sys.path, 'colorsys' in sys.modules, os.getsid(0)"
    assert ask(started, f"{seen}, signal.getsignal(2), signal.getsignal(15)") == (
        {"A": "b"}, str(tmp_path), ["x"], True, started[0].pid, signal.default_int_handler, signal.SIG_IGN,
    )  # fmt: skip


def test_forks_outlive_the_threads_that_start_them_at_once_and_have_their_servers_hash_seeds(servers):
    with ThreadPoolExecutor(4) as threads:
        started = list(threads.map(partial(start, servers), "12" * 8))
    hashes = [ask(each, "hash('a')") for each in started]
    assert hashes == hashes[:2] * 8 and hashes[0] != hashes[1]


def test_a_fork_leaves_no_descriptor_open_in_the_client_or_the_server(servers):
    count = "len(os.listdir('/proc/self/fd'))"  # a fork has the server's
    before = ask(start(servers, "1"), count), psutil.Process().num_fds()
    assert ask(start(servers, "1"), count) == before[0] and psutil.Process().num_fds() <= before[1]


@pytest.mark.parametrize(
    ("finalizes", "status", "last"), [(True, 3, "finalized"), (False, 1, "SystemExit: 3")]
)
def test_a_fork_ends_as_a_script_only_if_it_finalizes(servers, tmp_path, finalizes, status, last):
    with open(tmp_path / "output", "wb") as output:
        process = servers.with_seed("1", PATH).fork(Fork(leave, finalizes=finalizes), output.fileno())
    assert process.wait(BOUND_S) == status
    assert (tmp_path / "output").read_text().splitlines()[-1] == last


def test_a_server_whose_import_fails_is_replaced(servers):
    with pytest.raises(EOFError):
        start(servers, "2", preload=["no_such_module"])
    assert ask(start(servers, "2"), "1 + 1") == 2


def test_the_server_and_a_stopped_fork_end_when_the_client_is_killed():
    with psutil.Popen([sys.executable, "-c", CLIENT], stdout=subprocess.PIPE, cwd=PATH[0]) as client:
        os.kill(int(client.stdout.readline()), signal.SIGSTOP)
        exits = [pidfd(child.pid) for child in client.children()]
        client.kill()
    assert [bool(wait([each], BOUND_S)) for each in exits] == [True, True]
    for each in exits:
        os.close(each)
