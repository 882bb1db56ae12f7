"""Carries out the protocol's requests to restore, install, checksum and save a rank's shard."""

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.proof import Result, packed_sketch
from ftruntime.seams import Ranges

from .process_state import ProcessState

MEMORY_BPS = 2e12  # bytes a second that a device reads of its own memory, beside what it computes


def restore(process: ProcessState, effect: f.Restore, now: float) -> None:
    """Load a shard from storage, ready to be installed. A missing or damaged shard fails at once."""
    if effect.name == "initial":
        state, wrong = process.device.initial_state(), ""
    else:
        state, wrong = process.job.storage.read(effect.name, process.address[1], process.device)
    if wrong:
        failed = e.Restored(effect.lineage, False, f"checkpoint {effect.name} {wrong}")
        process.job.kernel.at(now, process.handler, failed)
        return
    process.source = "initial" if effect.name == "initial" else "checkpoint"
    done = process.device.restore(effect.lineage, state, now) + process.job.storage_s
    process.job.kernel.at(done, process.handler, e.Restored(effect.lineage, True))


def install(process: ProcessState, effect: f.InstallStaged, now: float) -> None:
    """Replace the rank's state by the fetched or restored one. This is logged when the device finishes."""
    done = process.device.install(effect.step, effect.lineage, now)
    digest = process.device.digest()
    process.pending = process.entry("installed", now, effect.step, effect.lineage, digest, process.source)
    process.job.kernel.at(done, process.on_changed, e.Applied(-1))


def sum_up(process: ProcessState, effect: f.Checksum, now: float) -> None:
    """Compute the checksum of the state, which takes as long as reading it from the device's memory."""
    sums = process.device.digest().to_bytes(8, "little")
    done = now + process.device.shared.memory.state / MEMORY_BPS
    process.job.kernel.at(done, process.handler, e.Checksummed(effect.lineage, sums, ("the state",)))


def recompute(process: ProcessState, effect: f.Recompute, now: float) -> None:
    ranges = (effect.samples,)
    sums, done = process.device.recompute(ranges, process.job.read(ranges).corpus, max(now, process.warm_at))
    process.job.kernel.at(done, process.handler, e.Recomputed(effect.plan.base.lineage, sums))


def prove(process: ProcessState, effect: f.Try, now: float) -> None:
    """Compute a test gradient, to verify that a restarted replica gets the job's results (design 3.13).

    Only the leader computes the test. If the other ranks did too, the test would still be queued on their
    devices when their first round starts.
    """
    if process.address[1] == 0:
        ranges = effect.ranges
        _, done = process.device.recompute(ranges, process.job.read(ranges).corpus, max(now, process.warm_at))
        attest(process, ranges, done, tried=True)


def attest(process: ProcessState, ranges: Ranges, done: float, tried: bool) -> None:
    """At time ``done``, give a leader a sketch (a short summary) of its gradient, to compare across replicas.
    Emulated gradients have no rounding, so the sketch only needs to tell different programs apart."""
    if process.address[1] == 0:
        device = process.device
        is_other = process.faults is not None and process.faults.other_program
        sketch = packed_sketch([[-1.0 if is_other else 1.0]])
        result = Result(device.step, device.lineage, ranges, True, None, sketch, state=0)
        process.job.kernel.at(done, process.handler, e.Sketched(result, tried))


def save_shard(process: ProcessState, effect: f.SaveShard, now: float) -> None:
    """Write this rank's checkpoint shard, and report it as saved after the storage latency."""
    if process.faults is not None and now < process.faults.full_until:
        failed = e.Saved(effect.name, False, "no space is left on the disk")
        process.job.kernel.at(now, process.handler, failed)
        return
    device = process.device
    process.job.storage.save(effect.name, process.address[1], device)
    process.job.log(process.entry("shard", now, effect.name, device.step, device.lineage, device.digest()))
    process.job.kernel.at(now + process.job.storage_s, process.handler, e.Saved(effect.name, True))


def seal_checkpoint(process: ProcessState, effect: f.SealCheckpoint, now: float) -> None:
    checkpoint = effect.written.checkpoint
    if checkpoint.name in process.job.storage:  # or newer ones have overtaken it, and it is deleted
        process.job.storage.seals[checkpoint.name] = effect.written
        process.job.log(process.entry("sealed", now, checkpoint.name, checkpoint.step, checkpoint.lineage))


def find_checkpoints(process: ProcessState, effect: f.FindCheckpoints, now: float) -> None:
    found = tuple(one for one in process.job.storage.seals.values() if one.checkpoint.step > effect.after)
    process.job.kernel.at(now, process.handler, e.CheckpointsFound(found))
