"""The effects of the active faults of one process (``fault_state.py``).

In a healthy process ``Process.faults`` is None. A process with faults is always emulated individually
(``lockstep.py``), and prevents changing the set of ranks that are run (``refold.py``).
"""

from functools import partial
from typing import Any, NamedTuple

from faultinject.recognise import SPOILT
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address

from .fault_state import Clock, ProcessFaults
from .process_state import JobOfProcess, ProcessState
from .ring_buffers import RingBuffers


class Checked(NamedTuple):
    """A chunk, and the checksum that it was sent with."""

    chunk: m.Chunk
    checksum: int


def faults_of(process: ProcessState) -> ProcessFaults:
    """The fault state of ``process``, created on first use."""
    if process.faults is None:
        process.faults = ProcessFaults()
        for buffers in process.rings.values():
            buffers.slow = True
    return process.faults


def wrong_clock(process: ProcessState) -> Clock:
    """Give ``process`` an adjustable clock, from which its protocol gets the time from now on."""
    faults = faults_of(process)
    if faults.clock is not None:
        return faults.clock
    clock = faults.clock = Clock()
    step, hear_chunk = process.step, process.hear_chunk
    process.step = lambda event, now: step(event, clock.read(now))
    process.hear_chunk = lambda source, message, now: hear_chunk(source, message, clock.read(now))
    return clock


def fail(process: ProcessState, reason: str, now: float) -> None:
    """End ``process`` with an error of its device. If it hangs or is paused, it cannot exit, and crashes."""
    if process.deaf:
        process.job.hosts.crashed(process, reason, now)
    else:
        process.die_of(reason, now)


# -- hooks that a process calls -----------------------------------------------------------------------


def kernel_fails(process: ProcessState, now: float) -> bool:
    """If a fault makes the next kernel fail, end the process with that error and return True."""
    faults = process.faults
    if faults is None or not faults.doom:
        return False
    process.die_of(faults.doom, now)
    return True


def sends_range(process: ProcessState, data: Any) -> tuple[float, Any]:
    """Return (seconds to send, data as sent) for ``data``, a part of a state. Faults may slow the transfer or
    corrupt the data."""
    faults, seconds = process.faults, process.device.range_bytes / process.job.host_bps
    if faults is None:
        return seconds, data
    if faults.ranges and data is not None:
        faults.ranges -= 1
        data = process.device.spoilt_range(data)
    return seconds * faults.host_slow, data


def asks_doomed_donor(process: ProcessState, message: m.Message, to: Address, now: float) -> None:
    """Kill the donor ``to`` if ``message`` requests part of its state and a ``donor_lost`` fault is due."""
    faults = process.faults
    if faults is not None and faults.asks and type(message) is m.RangeRequest:
        faults.asks -= 1
        process.job.kernel.at(now, partial(_donor_dies, process.job), to)


def _donor_dies(job: JobOfProcess, address: Address, now: float) -> None:
    """Crash the donor at ``address``, and log it, since the scheduled fault names only the requester."""
    process = job.processes.get(address)
    if process is not None and process.alive:
        job.log(["fault", now, {"kind": "donor_lost", "rank": list(address)}])
        job.hosts.crashed(process, "donor lost", now)


def send_spoilt(process: ProcessState, buffers: RingBuffers, chunk: m.Chunk, arrival: float) -> bool:
    """If a corruption is pending, send the chunk with a flipped bit and its old checksum, and return True."""
    faults = process.faults
    if faults is None or not faults.chunks:
        return False
    faults.chunks -= 1
    checksum, data = process.device.chunk_sum(chunk.data), process.device.spoilt(chunk.data)
    spoilt = m.Chunk(chunk.round, chunk.incarnation, chunk.seq, chunk.push, data)
    buffers.at(arrival, partial(_hear_checked, buffers.right.__self__), Checked(spoilt, checksum))
    return True


def _hear_checked(process: ProcessState, event: Checked, now: float) -> None:
    """Receive a chunk with an explicit checksum. On a mismatch it is dropped as a transient error."""
    chunk = event.chunk
    if process.deaf:
        return  # the unserved connection breaks, and the chunk is resent over the next one
    if process.device.chunk_sum(chunk.data) == event.checksum:
        process.on_chunk(chunk, now)
    elif chunk.round in process.rings:
        left = process.rings[chunk.round].left
        process.handle(e.Transient(chunk.round, left, SPOILT), now)
