"""Forks of the test's process, each of which acts as a host with one NIC."""

import ctypes
import multiprocessing
import os
import signal
import tempfile
import time
import uuid

PATIENCE_S = 120
CLONE_NEWNS, MS_BIND = 0x20000, 0x1000


class Host:
    """A process that uses ``nic``, and calls the methods of ``make(*arguments)`` when it is told to."""

    def __init__(self, nic, make, *arguments):
        self.nic = nic
        self._pipe, theirs = multiprocessing.Pipe()
        fork = multiprocessing.get_context("fork")
        self.process = fork.Process(target=self._serve, args=(theirs, make, arguments), daemon=True)
        self.process.start()
        theirs.close()
        self.result()

    def _serve(self, pipe, make, arguments):
        _take_new_boot_id()
        self.nic.use()
        served = make(*arguments)
        pipe.send(None)
        while True:
            method, arguments = pipe.recv()
            pipe.send(getattr(served, method)(*arguments))

    def begin(self, method, *arguments):
        self._pipe.send((method, arguments))

    def result(self):
        """Wait for the call that has begun. Raises EOFError if the process has died."""
        assert self._pipe.poll(PATIENCE_S), f"the host of {self.nic} hangs"
        return self._pipe.recv()

    def call(self, method, *arguments):
        self.begin(method, *arguments)
        return self.result()

    def freeze(self):
        os.kill(self.process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)

    def thaw(self):
        os.kill(self.process.pid, signal.SIGCONT)

    def kill(self):
        self.process.kill()
        self.process.join()


def _take_new_boot_id():
    """Among processes with one boot id, FTAR would see a death in the process table."""
    libc = ctypes.CDLL(None)
    with tempfile.NamedTemporaryFile("w") as file:
        print(uuid.uuid4(), file=file, flush=True)
        assert libc.unshare(CLONE_NEWNS) == 0
        assert libc.mount(file.name.encode(), b"/proc/sys/kernel/random/boot_id", None, MS_BIND, None) == 0


def interrupt(transfer, nic, after_bytes, fault):
    """Call ``transfer``, and then ``fault`` as soon as ``nic`` has received ``after_bytes`` of it."""
    enough = nic.received_bytes + after_bytes
    deadline = time.monotonic() + PATIENCE_S
    # The guest has one core. With real-time priority, the transfer cannot end before the fault.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        transfer()
        while nic.received_bytes < enough:
            assert time.monotonic() < deadline, f"the transfer does not pass {nic}"
            time.sleep(1e-3)
        fault()
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
