"""Changes, during a run, which positions are emulated as representatives of identical ones.

A change is safe only while all ranks run the optimizer step of the same round. During those 0.2 s, the ranks
wait only for their devices (``ftruntime/protocol/twin.py``). Replicas may be down then, but none may be
catching up.

A position that starts to run is cloned from its former representative, and its state is derived from the
representative's. That state is equal in all replicas, but differs from what a run of all ranks would give. A
position that is no longer needed is dropped, since its representative is equivalent.
"""

from typing import Any

from ftruntime.protocol import events as e
from ftruntime.protocol.ids import Position, Replica, Round
from ftruntime.protocol.twin import image, resting, twin

from ..devices.fingerprint import FingerprintDevice
from ..engine.hashing import GOLDEN, mix
from ..job.interface import EmulatedJob
from ..job.process import Process
from .position_classes import Seating


def state_of(position: Position, state: int) -> int:
    """Derive a state for ``position`` from the ``state`` of its former representative."""
    return mix(state ^ mix(position * GOLDEN + 1))


def quiet(job: EmulatedJob, round: Round, now: float) -> bool:
    """Whether it is safe to change the positions that are run: every process is applying ``round``, no
    network fault is active, and no zombie is alive."""
    if job.network.faulty or any(process.alive for process in job.zombies):
        return False
    return all(_applies(process, round, now) for process in job.processes.values())


def _applies(process: Process, round: Round, now: float) -> bool:
    well = process.alive and not process.deaf and not process.stall and process.faults is None
    idle = not process.unsent and not process.rings and not process.lane.pending
    if not (well and idle and process.pending is not None and resting(process.rank.member)):
        return False
    change = process.rank.member._change
    return change is not None and change.round == round and _bare(process.device, now)


def _bare(device: FingerprintDevice, now: float) -> bool:
    """Whether the device is in an optimizer step, has no buffer besides its state, and no pending fault."""
    held = device.resources()
    free = (
        not any(held.values())
        and not device.has_gradients
        and device.flip < 0
        and device.hbm.limit == device.shared.memory.hbm
        and not (device.nan or device.inf)
    )
    return free and now < device.compute.free


def position_key(job: EmulatedJob, position: Position, now: float) -> tuple[object, ...]:
    """Return a key for the state of ``position`` in all replicas. Positions with equal keys behave alike."""
    found: list[object] = []
    for replica in range(job.config.replicas):
        process = job.processes.get((replica, position))
        if process is not None:
            device = process.device
            streams = [max(now, s.free) for s in (device.compute, device.copy)]
            nic, free = job.network.nic(process.address)
            times = (*streams, max(now, process.host_free), max(now, free[nic]))
            memory = (device.hbm.used, device.host.used)
            window = None if process.ftar is None else process.ftar.window
            found.append((replica, image(process.rank.member), times, device.slow, memory, window))
    return tuple(found)


def reseat(job: EmulatedJob, old: Seating, new: Seating) -> list[list[Any]]:
    """Run the positions of ``new`` in place of those of ``old``. Return log fields for the added ones."""
    for process in job.processes.values():
        job.messages_of_the_dead += process.sent * process.weight
        process.sent = 0
    fresh = [position for position in new.positions if position not in old.counts]
    gone = [position for position in old.positions if position not in new.counts]
    _share_out(job, old, fresh)
    running = [replica for replica in range(job.config.replicas) if (replica, 0) in job.processes]
    states = [_seat(job, replica, old, fresh) for replica in running]
    for replica in running:
        mates = job.hosts.teams[job.processes[replica, 0].life]
        for position in gone:
            del mates[position]
            job.processes.pop((replica, position)).die()
    return states


def _share_out(job: EmulatedJob, old: Seating, fresh: list[Position]) -> None:
    """Add any missing shards for the newly emulated positions ``fresh`` to every stored checkpoint."""
    for shards in job.storage.values():
        for position in fresh:
            if position not in shards:
                model = shards[old.stands_in[position]]
                shards[position] = (state_of(position, model[0]), state_of(position, model[1]))


def _seat(job: EmulatedJob, replica: Replica, old: Seating, fresh: list[Position]) -> list[Any]:
    """Create the processes of ``replica`` at the newly run positions ``fresh``. Return their log fields."""
    mates = job.hosts.teams[job.processes[replica, 0].life]
    said: list[list[int]] = []
    for position in fresh:
        model = mates[old.stands_in[position]]
        mates[position] = job.processes[replica, position] = process = _double(job, model, position)
        said.append([position, process.device.digest()])
    leader = mates[0]
    return [replica, leader.member.incarnation, leader.device.step, leader.device.lineage, said]


def _double(job: EmulatedJob, model: Process, position: Position) -> Process:
    """Clone the process ``model``, which is in an optimizer step, for ``position``, and schedule the
    completion of the clone's step."""
    address = (model.address[0], position)
    device = model.device.twin(position, state_of(position, model.device.state))
    process = Process(job, twin(model.rank, position), device, address, model.life)
    process.mates = model.mates
    if process.ftar is not None and model.ftar is not None:
        process.ftar.window = model.ftar.window
    if job.points is not None:
        job.points.watch(process)
    process.host_free, process.source, process.warm_at = model.host_free, model.source, model.warm_at
    process.reported = dict(model.reported)
    round = next(iter(process.rank.member.shares))
    process.pending = []  # the log has it already
    job.kernel.at(device.compute.free, process.on_changed, e.Applied(round))
    return process
