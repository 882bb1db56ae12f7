"""A whole job in one process under virtual time: every rank runs the real protocol (design section 2).

Equal settings and faults give equal traces: time is virtual, every draw is by seed, and nothing
depends on the order in which ranks of one instant happen to run.
"""

import math
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from faultinject import AnyFault, Phase, Schedule, check
from faultinject.first_entry import meta_of
from faultinject.vocabulary import OtherProgram
from ftruntime.data import TextFileCorpus
from ftruntime.log.eventlog import Entry
from ftruntime.protocol.batch import passes
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import Address, Position, Replica
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.step_time import close_limit_s

from .cluster.consensus_store import STORE_LATENCY_S
from .cluster.network import Network
from .config.settings import Faults, RunSettings
from .devices.checkpoint_storage import Storage
from .devices.compute_time import ComputeModel
from .devices.corpus import LOCALES, Corpus, FakerCorpus, Readable, Samples
from .devices.fingerprint import FingerprintDevice, Shared
from .devices.hardware import ComputeConfig, MemoryConfig, NetworkConfig, slots_bytes
from .engine.kernel import Kernel, Lane, settled_heap
from .faults.injector import Injector
from .faults.kinds import ON_RANKS, ON_THE_HUB
from .job.commands import COMMAND_S, SEES_DEATH_S, Command, Inject, Report
from .job.hosts import Hosts
from .job.hub import APPLY_S, Hub
from .job.process import Process
from .job.process_state import Crossing, ProcessState
from .job.spans import OnSpan
from .shortcuts.folding import Folds
from .shortcuts.lockstep import LockStep
from .shortcuts.upcoming_faults import DrawnFaults

if TYPE_CHECKING:
    from .faults.fault_points import Points

LOOKS_PER_SECOND = 4.0  # progress updates, in wall time
STORAGE_S = 20.0  # a shard to or from checkpoint storage
PARAMETERS = 7  # parameters are one seventh of a rank's state; the rest is the optimizer's
FOLDED_EVERY = 4  # most steps between resource samples in a folded run


class Emulation:
    """Runs ``settings`` with ``faults`` and writes what happens to ``log``.

    faults:   a schedule, or an endless iterator of (simultaneous) faults in order of time
    on_span:  called with (replica, name, start, end, args) for each span of the trace; None: no trace
    corpus:   replaces the corpus of the settings
    points:   whether to count visits to fault injection points even if no fault is scheduled at one
    crossing: the link to other processes that run the rest of the job; None: all of it runs here
    Raises ConfigError and OutOfMemory for settings that cannot run.
    Raises ScheduleError for a schedule that is invalid for this job.
    """

    def __init__(
        self,
        settings: RunSettings,
        faults: Faults,
        log: Callable[[Entry], None],
        on_span: OnSpan | None = None,
        corpus: Readable | None = None,
        points: bool = False,
        crossing: Crossing | None = None,
    ) -> None:
        self.settings, self.config, self.shape = settings, settings.job_config(), settings.shape()
        schedule = faults if isinstance(faults, Schedule) else Schedule()
        check(schedule, self.shape)
        self.config = _proving(self.config, schedule)
        replicas, ranks = self.config.replicas, self.config.ranks_per_replica
        self.log = log
        uplink_gbps = (settings.uplink_gbps or math.inf) * ranks / settings.gpus_per_replica
        network = NetworkConfig(buildings=self.shape.buildings_used, uplink_gbps=uplink_gbps)
        self.network = Network(replicas, ranks, network)
        self.kernel = Kernel(self.network.lookahead, levels(ranks, self.config.fan_out))
        self.lanes = [Lane(self.kernel, position) for position in range(ranks)]
        self.votes: list[ProcessState] | None = None  # ranks that voted yes, while ``LockStep`` records
        self.alike = LockStep(self)
        self.kernel.runner, self.kernel.settle = self.alike.run, self.alike.settle
        self.kernel.careful = self.careful
        self.kernel.tie = self.tie
        # A vote has no effect until it reaches the store or triggers a fault.
        self.kernel.horizon = min(STORE_LATENCY_S, COMMAND_S)
        self.reset_after_s = network.reset_after_s
        self.processes: dict[Address, Process] = {}
        self.messages_of_the_dead = 0
        self.completions = self.config.ftar.slots < 2
        self.storage_s, self.host_bps = STORAGE_S, settings.host_gbps * 1e9 / 8
        self._shared = _shared(settings, self.config)
        self.reduce_s = 1.0 / self._shared.compute.config.reduce_bps
        self.crossing = crossing
        self.positions: Sequence[Position] = range(ranks) if crossing is None else crossing.positions
        self.resources_every = max(1, ranks // 64)  # steps between two entries on a rank's resources
        self.zombies: list[Process] = []  # leaders that are presumed dead
        self._root = beginning(self.config).lineage
        self._corpus = corpus or _corpus(settings, self.config.stream_count)
        self.read: Callable[[tuple[SampleRange, ...]], Samples] = lru_cache(maxsize=512)(self._read)
        self.storage = Storage()
        self.hosts = Hosts(self)
        self.hub: Hub | None = None
        if crossing is None or crossing.is_hub:
            self.hub = Hub(self, schedule, on_span)
        self.injector = Injector(self, self.hub, ON_RANKS, ON_THE_HUB)
        self._faults = faults
        self.points: Points | None = None
        if points or any(fault.point for fault in schedule.faults):
            from .faults.fault_points import Points

            self.points = Points(self, schedule)
        self.folds: Folds | None = None
        if settings.fold:
            self.resources_every = min(self.resources_every, FOLDED_EVERY)  # few ranks run, so it is cheap
            self._faults = faults if isinstance(faults, Schedule | DrawnFaults) else DrawnFaults(faults)
            self.folds = Folds(self, self._faults)
        if crossing is not None:
            crossing.begin(self)

    # -- progress ----------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """The current time, in virtual seconds."""
        return self.kernel.now

    @property
    def messages(self) -> int:
        return self.messages_of_the_dead + sum(p.sent * p.weight for p in self.processes.values())

    @property
    def faults_injected(self) -> list[AnyFault]:
        return self.injector.happened

    @property
    def replica_states(self) -> list[str]:
        return self.the_hub.launcher.states

    @property
    def steps_committed(self) -> int:
        return self.the_hub.steps_committed

    @property
    def step_reached(self) -> int:
        """The step of the job's state. Unlike ``steps_committed``, it goes back with a rollback."""
        return self.the_hub.step_reached

    @property
    def given_up(self) -> str:
        """Why the launcher has given the job up, or ""."""
        return self.the_hub.launcher.given_up

    @property
    def rounds(self) -> int:
        """The number of the last round that was opened."""
        return self.the_hub.rounds

    @property
    def effective_training_time(self) -> float:
        """The share of the time so far in which contributors trained steps that were then committed."""
        return self.the_hub.productive / self.now if self.now else 0.0

    # -- running -----------------------------------------------------------------------------------

    def run(self, on_progress: Callable[[Emulation], None] | None = None) -> None:
        """Run until the last step is committed or the time limit is reached. Always log an ``end`` entry."""
        if self.folds is not None:
            self.folds.begin()
        if self.hub is not None:
            self.log(["meta", 0.0, self._meta()])
            self.hub.launcher.start_all(0.0)
        self._plan_faults()
        reason = "interrupted"
        try:
            with settled_heap(self.config.replicas * len(self.positions)):
                reason = self._run(on_progress)
            self.alike.settle_all()
        finally:
            self._finish(reason)

    def _run(self, on_progress: Callable[[Emulation], None] | None) -> str:
        look, stop = 0.0, self.settings.stop_seconds
        next_window = self._next if self.crossing is None else self.crossing.next
        while (window := next_window(stop)) is not None:
            self.kernel.run(*window)
            self.hosts.free_ended()
            if on_progress is not None and time.monotonic() >= look:
                look = time.monotonic() + 1.0 / LOOKS_PER_SECOND
                on_progress(self)
        if self.crossing is not None and self.crossing.interrupted:
            return "interrupted"
        over = self.crossing.over if self.hub is None and self.crossing is not None else self.the_hub.over
        self.kernel.now = min(over, stop)
        return "all steps are committed" if over < stop else f"stopped after {stop:g} virtual seconds"

    def _next(self, stop: float) -> tuple[float] | None:
        """Return the end of the next window of virtual time, or None when the run is over."""
        coming, stop = self.kernel.next_time, min(stop, self.the_hub.over)
        return (min(coming + self.settings.step_seconds / 50, stop),) if coming < stop else None

    @property
    def the_hub(self) -> Hub:
        assert self.hub is not None, "only the process of the hub knows this"
        return self.hub

    def careful(self) -> frozenset[Position] | None:
        """Return the positions whose event queues (lanes) must not run ahead of the others, or None for all.
        With link faults, a ring message may cause a "no" vote that stops other positions at once."""
        self.network.forget_old(self.kernel.now)  # no lane has come further than the next event outside
        positions = self.network.touched_positions()
        if positions is None or (self.points is not None and self.points.waits):
            return None
        return positions | self.injector.careful

    def tie(self) -> float:
        """Return the latest virtual time to which one ring may be simulated ahead of the others.

        Normally there is no limit. But if a fault is scheduled for the commit vote, a leader may trigger that
        fault at its next event. The other rings must then not run past the time at which the fault would hit.
        """
        waits = self.hub is not None and self.hub.agenda.waits_at(Phase.VOTE)
        return self.lanes[0].next_time + COMMAND_S if waits else math.inf

    def _finish(self, reason: str) -> None:
        if self.hub is None:
            return
        now = self.kernel.now
        self.hub.finish(now)
        self.log(["last_fault", min(now, self.injector.last_ended)])
        leaders = (self.processes.get((replica, 0)) for replica in range(self.config.replicas))
        self.log(["end", now, [_final_state(leader) for leader in leaders if leader is not None], reason])

    def _meta(self) -> dict[str, object]:
        c, t = self.config, self.config.timeouts
        stretch = math.ceil(c.replicas / c.min_replicas) if c.batch == "constant" else 1
        stretch *= math.ceil(passes(c, 0))  # every check is due in step 0
        step_s = stretch * self.settings.step_seconds
        longest_stall = 2 * stretch * t.close + t.lease + t.rollback_grace
        untimed_s = stretch * (close_limit_s(t.close, None) - t.close) if self.settings.restart_rules else 0.0
        restart = 400.0 + 2 * STORAGE_S
        if self.settings.delays_overlap:  # The 400 s then cover the boots, and the restart follows them.
            restart += self.settings.restart_seconds or 0.0
        return meta_of(c) | {
            "job": c.job,
            "seed": self.settings.seed,
            "fidelity": self.settings.fidelity,
            "convergence_bound_s": restart + longest_stall + 5 * step_s,
            "progress_bound_s": restart + longest_stall + 2 * step_s,
            "stall_bound_s": longest_stall,
            "rollback_grace_s": None,  # this log shows every partition
            "untimed_s": untimed_s,
            **({"stream_ends": list(c.stream_ends)} if c.stream_ends else {}),
            "hang_bound_s": 2 * (t.lease + 30.0) + t.round,
            "calm_bound_s": 3 * t.chunk,
            **({} if self.folds is None else self.folds.meta()),
        }

    # -- faults ------------------------------------------------------------------------------------

    def _plan_faults(self) -> None:
        if isinstance(self._faults, Schedule):
            for fault in self._faults.faults:
                if fault.at is not None:
                    self.kernel.at(fault.at, self.inject, (fault,))
        else:
            self._next_interruption(0.0)

    def _next_interruption(self, now: float) -> None:
        assert not isinstance(self._faults, Schedule)
        faults = next(self._faults, None)
        if faults:
            at = faults[0].at
            assert at is not None
            self.kernel.at(max(at, now), self._interrupt, faults)

    def _interrupt(self, faults: tuple[AnyFault, ...], now: float) -> None:
        self.inject(faults, now)
        self._next_interruption(now)

    def inject(self, faults: tuple[AnyFault, ...], now: float) -> None:
        """Make ``faults`` take effect now."""
        for fault in faults:
            self.injector.inject(fault, now)

    def reached(self, point: str, address: Address, now: float) -> None:
        """Report that rank ``address`` reached the injection point ``point``, and inject any faults due."""
        if self.points is not None:
            own = self.points.reach(point, address, now)
            self.command(Inject(own), now)

    # -- messages between hub and hosts ------------------------------------------------------------

    def command(self, command: Command, now: float) -> None:
        """Send a command from the job's coordinator (the hub) to all emulated hosts."""
        self.due(now + COMMAND_S, command)
        if self.crossing is not None:
            self.crossing.command(command, now)

    def report(self, report: Report, now: float) -> None:
        """Send a report from an emulated host to the job's coordinator (the hub)."""
        if self.hub is not None:
            self.due(now + SEES_DEATH_S, report)
        elif self.crossing is not None:
            self.crossing.report(report, now)

    def due(self, time: float, message: Command | Report) -> None:
        """Schedule a message between the job's coordinator and its hosts for ``time``.

        A launcher acts on the first exit report from a replica. Simultaneous reports are therefore sorted by
        sender across all workers, so that the same report always comes first.
        """
        if isinstance(message, Report):
            self.kernel.afar(time, (message.life[0], message.position, message.life[1]), self.hear, message)
        else:
            self.kernel.at(time, self.hear, message)

    def hear(self, message: Command | Report, now: float) -> None:
        if not isinstance(message, Report):
            self.hosts.hear(message, now)
        elif self.hub is not None:
            self.hub.launcher.hear(message, now)

    # -- services for processes --------------------------------------------------------------------

    def make_device(self, replica: Replica, position: Position) -> FingerprintDevice:
        """Return a new device, in the job's initial state, for a process that starts."""
        if self.settings.fidelity == "tensor":
            from .devices.tensor import TensorDevice  # imports torch, which takes seconds

            device: FingerprintDevice = TensorDevice(replica, position, self._shared, self._root)
        else:
            device = FingerprintDevice(replica, position, self._shared, self._root)
        device.step = self.config.origin.step
        return device

    @property
    def folded(self) -> dict[str, Any] | None:
        """Statistics on running identical ranks only once (``--fold``), or None if that is turned off."""
        return None if self.folds is None else self.folds.report()

    def _read(self, ranges: tuple[SampleRange, ...]) -> Samples:
        """Return the samples of ``ranges``. The attribute ``read`` is this method with a shared cache."""
        corpus = self._corpus
        # A folded run has synthetic states, so a digest of sample ids is enough.
        named = self.folds is not None and isinstance(corpus, FakerCorpus)
        digest = corpus.name(ranges) if named else corpus.digest(ranges)  # type: ignore[attr-defined]
        named_so = [[r.stream, r.start, r.count] for r in ranges]

        def tokens() -> bytes:
            return b"".join(corpus.tokens(r.stream, r.start + n) for r in ranges for n in range(r.count))

        return Samples(Corpus(digest, tokens), named_so)


def levels(ranks: int, fan_out: int) -> tuple[Position, ...]:
    """Return the first position of each inner level of a replica's tree of ranks, in which a parent has up to
    ``fan_out`` children. The last element is the position of the first leaf."""
    leaf = 0 if ranks == 1 else 1 + (ranks - 2) // fan_out
    found = [0]
    while found[-1] < leaf:
        found.append(min(found[-1] * fan_out + 1, leaf))
    return tuple(found)


def _final_state(leader: Process) -> list[Any]:
    healthy = leader.alive and not leader.stuck and leader.backlog is None and leader.incarnation > 0
    return [leader.address[0], leader.incarnation, leader.device.step, leader.device.lineage, healthy]


def _shared(settings: RunSettings, config: JobConfig) -> Shared:
    step_s, jitter = settings.step_seconds, settings.jitter
    compute = ComputeConfig(forward_s=step_s / 3, backward_s=step_s * 2 / 3, apply_s=APPLY_S, jitter=jitter)
    state = int(settings.state_gib * (1 << 30))
    params = state // PARAMETERS
    memory = MemoryConfig(hbm=int(settings.hbm_gib * (1 << 30)), params=params, optimizer=state - params)
    memory.check()
    return Shared(
        seed=settings.seed,
        bucket_bytes=config.ftar.buckets,
        slots_bytes=slots_bytes(config.ftar),
        ranges=config.catch_up.ranges,
        retention=config.gradient_retention,
        memory=memory,
        compute=ComputeModel(compute, len(config.ftar.buckets), settings.seed),
        samples_per_step=config.samples_per_step,
    )


def _proving(config: JobConfig, schedule: Schedule) -> JobConfig:
    """Return ``config`` with ``prove`` turned on, if it is unset and a fault starts a different program.
    ``prove`` checks that a restarted replica computes the same results as the job (design 3.13)."""
    is_needed = config.prove is None and any(isinstance(fault, OtherProgram) for fault in schedule.faults)
    return msgspec.structs.replace(config, prove=True) if is_needed else config


def _corpus(settings: RunSettings, streams: int) -> FakerCorpus | TextFileCorpus:
    if settings.corpus:
        return TextFileCorpus(settings.corpus, streams=streams)
    return FakerCorpus(settings.seed, settings.locales or LOCALES, streams=streams)
