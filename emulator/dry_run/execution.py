"""Adapts the ``Trainer`` to a run on mock GPUs. It records every step for checking, injects faults, and makes
replicas exchange tracked elements of the tensors that are too large."""

import os
import reprlib
import weakref
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache, partial
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import asdict, replace

from faultinject import kind_of
from faultinject.journals.run_log import Folding, write_folding
from faultinject.live.effects import FLIPPED_BIT, NETWORK_KINDS, bytes_to_spoil, steps
from faultinject.live.network import Network
from ftruntime.driver import Driver, Settings, Work
from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.worker import Purpose
from ftruntime.ftar import backends
from ftruntime.ftar.waiting import Pace
from ftruntime.protocol.config import CatchUp, Ftar, JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.checkpoints import dcp_storage
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.configure import RANGE_BYTES
from ftruntime.train.execution import Execution
from ftruntime.train.feeds import Feed
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.feeds.source import SourceFeed
from ftruntime.train.loop.body import Body
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model import shards
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import gathered
from ftruntime.train.state.trainee import TorchTrainee

from ..gpu.machine import Machine
from ..gpu.timing.commit import commit_seconds, commit_work
from ..gpu.timing.recording import LAUNCH, SYNC_STREAM
from ._extra_loaders import LIMIT_S, ExtraLoaders, StreamCheck, batch_hash, common_firsts, survey
from ._job_facts import StartWarnings, model_size, seeking
from ._job_shares import data_ranks, job_shares
from ._start_phase import Phase, own_phase
from ._timed_all_reduce import TimedAllReduce
from ._usual_steps import UsualSteps
from ._without_values import keep_weight_of_loss
from .loop_end import loop_end
from .placeholder_ranks import Pass
from .progress import busy_file
from .report import (
    SURVEY_S,
    Job,
    OpenedShards,
    RealPart,
    Seen,
    Sizes,
    Unexamined,
    note_optimizer,
    read_reports,
    report,
)
from .script_driver import DryRunDriver
from .settings import MAX_PROCESSES, DryRunSettings
from .striking import injector_of
from .tracked_state import TrackedState
from .tracked_trainee import TrackedGradients, TrackedTrainee, for_tracked_elements

UNCROWDED = 4  # so many ranks on a core poll as on a real host
POLL_SHARE_S = 2e-3  # between idle polls, for each further rank: polls then fill about a fifth of the core
POLL_PER_PLACEHOLDER_RANK_S = 1e-5  # a hundredth of what a placeholder rank adds to a step
LONGEST_POLL_S = 0.025


def changed_settings(asked: Struct, used: Struct, prefix: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the name and both values of each setting that differs between two configurations."""
    for name, before in asdict(asked).items():
        after = getattr(used, name)
        if isinstance(before, Struct):
            yield from changed_settings(before, after, f"{prefix}{name}.")
        elif before != after:
            yield prefix + name, reprlib.repr(before), reprlib.repr(after)


class DryRunExecution(Execution):
    """Connects a ``Trainer`` to its driver on mock GPUs, adding fault injection and tracked elements."""

    dry_run: ClassVar[DryRunSettings]
    machine: ClassVar[Machine]
    _measured = _has_trained = False
    _usual: UsualSteps | None = None
    # ``adapt`` finds these, before there is an instance.
    _state: ClassVar[TrackedState]
    _full_size: ClassVar[Ftar | None]  # the script's buckets and slots, if its gradients are too large
    _asked: ClassVar[JobConfig]
    _shares: ClassVar[list[int]] = []  # of the samples, at each rank of a ``Job``
    has_phases = False

    @classmethod
    def gather_shares(cls, own: int) -> list[int]:
        cls._shares = job_shares(own, cls.dry_run, cls.machine.on_folded_peer)
        return cls._shares

    @classmethod
    def adapt(cls, trainee: TorchTrainee, config: JobConfig) -> JobConfig:
        """Adapt the job's configuration to mock GPUs, and stretch its timeouts."""
        cls._asked = config
        sums: str = config.ftar.sums
        if sums != "ftar" or backends.missing_modules(sums) or backends.ucx_conflict():
            # Network faults can be injected only into the back ends ``ftar`` and ``ring``.
            sums = "ring" if cls._network_fails() else "nccl" if sums == "ftar" else sums
        cls._state = TrackedState(cls.machine, trainee)
        is_small = all(gathered(sum(config.ftar.buckets) <= cls.machine.compute_bytes))
        is_whole = is_small and (sums != "ring" or trainee.place.on_cpu)
        cls.resumes = bool(cls.dry_run.replicas)
        if cls.dry_run.folded:  # an index for the whole checkpoint would need the files of all ranks
            vars(dcp_storage).update(ONE_INDEX_RANKS=0, JOINED_ENTRIES=0)
            # Ranks without the script write no shards, so a save neither waits nor needs room for those.
            vars(dcp_storage).update(lack_of_files=lambda *_: "")
            vars(dcp_storage).update(least_bytes=lambda trainee: sum(map(len, trainee.state())))
        # The checker expects sums that were not rounded on their way.
        used = replace(config, ftar=replace(config.ftar, sums=sums, wire_dtype="same"), stragglers="ignore")
        cls._full_size = None if is_whole else used.ftar
        if not is_whole:
            used = replace(used, ftar=for_tracked_elements(trainee, used.ftar))
        if cls._state.large:
            ranges = max(CatchUp().ranges, *gathered(-(-sum(map(len, trainee.state())) // RANGE_BYTES)))
            used = replace(used, catch_up=replace(used.catch_up, ranges=min(ranges, used.catch_up.ranges)))
        for name, before, after in changed_settings(config, used):
            cls.machine.substitute(f"the setting {name}", f"{after} in place of {before}")
        if config.ftar.sums == "ftar" != sums:
            cls.machine.substitute("FTAR", f"not run; {backends.INSTALL} lets it run")
        timeouts = {name: cls._factor() * seconds for name, seconds in asdict(config.timeouts).items()}
        return replace(used, timeouts=Timeouts(**timeouts))

    @classmethod
    def _factor(cls) -> float:
        return cls.dry_run.timeout_factor if cls.dry_run.replicas else 1

    def __init__(self, me: Environment, trainee: TorchTrainee, config: JobConfig) -> None:
        super().__init__(me, trainee, config)
        self.audit = me.journals is not None
        self._injector = injector_of(self.dry_run, (me.replica, me.position))
        self._injector.on_doom = self._doom_device
        self._unexamined: set[str] = set()
        self._warnings = StartWarnings(self.dry_run.folder, listens=not (me.position or me.life))
        loop_end.is_managed = True
        self._tracks_elements = bool(self._state.large or self._full_size)
        # No real job may take the state of such a run for its own.
        if not self.dry_run.replicas and (self._tracks_elements or self.dry_run.folded):
            shapes = [(part.name, part.tensor.shape) for part in trainee.content.parts]
            digest = zlib.crc32(repr(gathered(zlib.crc32(repr(shapes).encode()))).encode())
            self.state_digest = f"miniature-{digest}"

    def watch(self, body: Body, layout: ReplicaLayout, feed: Feed) -> None:
        """Prepare the gradients' tracked elements, and the check of the samples that ranks are fed."""
        machine, trainee = self.machine, self.trainee
        gradients = weakref.ref(body.gradients)  # the machine outlives the model
        machine.is_withdrawn = lambda: (found := gradients()) is not None and found.is_stale
        if self._full_size is None:
            self._tracked = TrackedTrainee(machine, trainee, self._note_unexamined)
        else:
            needs_host = self.config.ftar.sums == "ring" and not trainee.place.on_cpu
            place = OnHost() if needs_host else trainee.place
            self._tracked = TrackedGradients(
                machine, trainee, self._note_unexamined, self._full_size, place, layout
            )
        if self.dry_run.replicas:
            self._usual = UsualSteps(machine, self.config.replicas)
            self._tracked.on_update = self._usual.updated
        parts = self._shares if isinstance(layout, shards.ShardLayout) else data_ranks(layout)
        self._pass = Pass(0, 1 if isinstance(feed, SourceFeed) else feed.batch, layout.batch_ranks, parts)
        if (own := parts[self.me.position]) != layout.batch_index:
            machine.warn(f"it reads share {layout.batch_index} of the samples, and its mesh says share {own}")
        if (totals := body._form.totals) and sum(totals.bucket_bytes) > machine.compute_bytes:
            keep_weight_of_loss(totals)
        if isinstance(feed, IteratedFeed):
            self._unfold_second_share(feed, parts)
            self._watch_stream(body, layout.batch_ranks, feed)
        self._model = model_size(trainee, layout)

    def _unfold_second_share(self, feed: IteratedFeed, parts: list[int]) -> None:
        """Whether a loader splits itself by rank shows only between ranks that train different samples."""
        seen = {parts[rank] for rank in self.dry_run.real_ranks}
        if feed._loader is None or not feed._shares == len(seen) == 1 < len(set(parts)):
            return
        if 2 * self.dry_run.processes <= MAX_PROCESSES:  # it may need a pipeline of its own
            self.machine.on_folded_peer([next(rank for rank, part in enumerate(parts) if part not in seen)])
        self.machine.substitute("a stream's split by rank", "not looked for; use fewer replicas")

    def _watch_stream(self, body: Body, ranks: int, feed: IteratedFeed) -> None:
        loaders = ExtraLoaders(feed)
        if not self.dry_run.replicas:
            self._survey_shards(feed, loaders)
            return
        instead = f"not compared with a second reader, once such loaders had taken {LIMIT_S:g} s"
        left_out = partial(self.machine.substitute, "batches of further shards", instead)
        body.verify_fed = check = StreamCheck(loaders, ranks, self.machine.warn, left_out)
        closing = ExitStack()
        closing.callback(feed.close)
        closing.callback(check.close)
        vars(feed)["close"] = closing.close
        # The audit asks twice, once the feed is open. Its own probe builds 16 loaders, however slow they are.
        vars(feed)["probe"] = cache(partial(self._first_batches, feed, check, loaders))

    def _first_batches(self, feed: IteratedFeed, check: StreamCheck, loaders: ExtraLoaders) -> dict[str, str]:
        """Return the hashes by which the checker compares the data of processes, and survey the shards. A
        restart reads only its own shard, for which ``check`` needs a loader anyway."""
        firsts = {}
        for stream in feed._own[:1] if feed._stride == 1 else ():
            shard = feed._shard(stream)
            if (first := check.read(shard, 0)) == batch_hash(feed._reader(stream)):
                firsts[shard] = first
        if not self.me.life:
            limit_s = SURVEY_S / 2 if self.dry_run.folded and feed._stride == 1 else SURVEY_S
            common, is_whole = common_firsts(loaders, limit_s)
            firsts |= common
            if not is_whole:
                instead = f"compared between processes only for as many shards as they read in {limit_s:g} s"
                self.machine.substitute("the shards' first batches", instead)
        self._survey_shards(feed, loaders)
        if not (self.me.life or self.me.position):
            seen = Seen(stream=seeking(feed, self.config), sharded_data=not feed._is_whole)
            report(self.dry_run.folder, seen)
        return {f"the first batch of shard {n} of {feed._shards}": first for n, first in firsts.items()}

    def _survey_shards(self, feed: IteratedFeed, loaders: ExtraLoaders) -> None:
        dry_run = self.dry_run
        if not dry_run.folded:
            return
        if feed._stride > 1:  # one loader serves all shards
            if feed._shares > 1:
                self.machine.substitute("the data of ranks without the script", "not opened")
            return
        index = self.me.replica * len(dry_run.real_ranks) + dry_run.real_ranks.index(self.me.position)
        if not any(isinstance(r, OpenedShards) and r.index == index for r in read_reports(dry_run.folder)):
            report(dry_run.folder, survey(loaders, index, dry_run.processes, self.machine.warn))

    def _doom_device(self, kind: str) -> None:
        self.machine.fault = self._injector.fail_device
        if kind == "hang":  # the other replicas give up on it after two of these timeouts
            watchdog = self._driver.watchdog
            watchdog._limit_s = min(watchdog._limit_s, 3 * self.config.timeouts.chunk)
            self.machine.substitute("FTHSDP_HANG_SECONDS", f"{watchdog._limit_s:g} at the rank that hung")

    def _note_unexamined(self) -> None:
        for name in self._state.unfollowed():
            if name not in self._unexamined:
                self._unexamined.add(name)
                report(self.dry_run.folder, Unexamined(name))

    @classmethod
    def _network_fails(cls) -> bool:
        return any(kind_of(fault) in NETWORK_KINDS for fault in cls.dry_run.faults)

    def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
        """Create a driver that injects faults, and starts the ranks that do not run the script."""
        # The report says which all-reduce has run, so no other may take its place.
        settings = replace(settings, fallbacks=())
        self._note_substitutes(settings.config)
        if self.dry_run.folded:
            seating = self.dry_run.seating(settings.config.fan_out)
            settings = replace(settings, positions=() if self.dry_run.nodes else seating.positions)
            if self.me.journals is not None and settings.position == 0:
                folding = Folding(seating.positions, tuple(seating.sizes), self.dry_run.real_ranks)
                write_folding(self.dry_run.folder, folding)
        if settings.config.ftar.sums == "ftar" and not self.trainee.in_place:
            self._prepare_ftar(settings.replica, settings.position)
        if self.state_digest:
            settings = replace(settings, checkpoints=self.me.checkpoints)
        self._driver = DryRunDriver(settings, self._tracked, shelf, self._tracked.place)
        self._driver.join(self._injector)
        state = self._driver.device.state  # the audit's copies must not lengthen the predicted step
        vars(state)["hash_for_audit"] = self.machine.recorder.unrecorded()(state.hash_for_audit)
        return self._driver

    def _prepare_ftar(self, replica: int, position: int) -> None:
        from .mock_ftar import MockPlatform  # needs Triton

        network = Network(self._injector, self.dry_run.shape)
        dry_run = self.dry_run
        placeholder_ranks = dry_run.shape.ranks - dry_run.processes if dry_run.nodes else 0
        among_placeholder_s = min(POLL_PER_PLACEHOLDER_RANK_S * placeholder_ranks, LONGEST_POLL_S)
        Pace.idle_s = max(
            Pace.idle_s, POLL_SHARE_S * (dry_run.timeout_factor - UNCROWDED), among_placeholder_s
        )

        def delay_s(peer: int) -> float:
            return network.delay_s((peer, position), (replica, position))

        backends.platform = MockPlatform(self.machine, delay_s if self._network_fails() else None)
        parts = ["communicator", "flags and slots"]
        if not (self._network_fails() or os.environ.get(backends.LOOP_VARIABLE) == "python"):
            parts.append("native loop")
        parts += ["one-sided writes"] if self.config.replicas > 1 else []
        for part in parts:
            report(self.dry_run.folder, RealPart(f"FTAR's {part}"))

    def _note_substitutes(self, used: JobConfig) -> None:
        substitute = self.machine.substitute
        on_gpu = not (self.trainee.place.on_cpu or self.trainee.in_place)
        if used.ftar.sums == "nccl" and on_gpu:
            substitute("NCCL between replicas", "the nccl back end ran over gloo")
        elif used.ftar.sums == "ftar" and on_gpu:
            substitute("FTAR's kernel", "a thread did its work, from the same queue and flags")
            substitute("RDMA", "nixl wrote between the processes of this host")
        if used.ftar.sums == "ftar" and self._network_fails():
            substitute("FTAR's native loop", "its reference in Python ran, so that network faults reach it")
        if self._full_size is not None:
            substitute("gradients", "one number for each parameter, derived from the samples")
        if self._state.large:
            substitute("large tensors of the state", "one element of each was updated, fetched and saved")
        if self.dry_run.heartbeat_s != 1:
            substitute("heartbeats in a replica", f"every {self.dry_run.heartbeat_s:g} s, not every second")
        if self.dry_run.replicas and self._tracks_elements:
            substitute("admission", "it compared placeholders where operations were skipped")

    def _name_parts(self) -> None:
        """Tell the journal the names of what the driver sums and compares."""
        journal = self._driver.journal
        names = self.trainee.content.param_names
        gradients = [
            (names[param], bucket, start, numel)
            for bucket, group in enumerate(self._tracked.groups)
            for param, start, numel in group.pieces
        ]
        if journal.facts is not None:
            journal.facts = journal.facts._replace(gradients=gradients, parts=self.trainee.names())

    def works(self, ordered: Iterator[Work]) -> Iterator[Work]:
        """Yield each of the driver's gradient requests (``Work``) with full-size buckets, and inject the
        faults that are due. Raises ConfigError if the first step shows that the round timeout is
        too short."""
        self._name_parts()
        own_phase.enter(Phase.WARM_UP)
        for work in steps(self._injector, ordered):
            if work.purpose is Purpose.STEP:
                own_phase.enter(Phase.FIRST_STEP)
                self._begin_step()
            for byte in bytes_to_spoil(self._injector, self.trainee):
                self.machine.as_hardware(partial(byte.bitwise_xor_, FLIPPED_BIT))
            flops = self.machine.flops
            if self._usual is not None:
                self._usual.computes(work)
            if self.dry_run.on_cpu:
                self._injector.fail_device()
            given = self._tracked.for_script(work)
            if work.purpose is Purpose.STEP and self.config.replicas > 1 and not self.trainee.place.on_cpu:
                given._report = TimedAllReduce(self.machine, self._asked, self.me.position, given._report)
            self._mark_busy(True)
            yield given
            self._mark_busy(False)
            if work.purpose is Purpose.STEP:
                own_phase.enter(Phase.STARTED)
            if work.purpose is Purpose.STEP and not self.trainee.place.on_cpu:
                self._record_commit()
            if work.is_ordered:
                self._driver.tell_placeholder_ranks(self._pass._replace(corpus_digest=given.corpus_digest))
            if not self._measured:
                self._measure((self.machine.flops - flops) / self.machine.model.peak_flops)
        self._mark_busy(True)
        loop_end.last_step = self._driver.asked_until or None
        if self._driver.is_cut and self.dry_run.replicas:  # an error after the loop would restart a replica
            loop_end.has_left = True
        elif self._driver.is_cut:
            loop_end.is_managed = False
            loop_end.left()

    def _begin_step(self) -> None:
        self._warnings.close()
        if not (self._has_trained or self.me.position):
            self._has_trained = True
            until, buckets = self._driver.asked_until or None, len(self._asked.ftar.buckets)
            commit_s = commit_seconds(self.config.replicas, len(self.trainee.params))
            report(self.dry_run.folder, Job(self._model, until, buckets, commit_s))
        note_optimizer(self.dry_run.folder, has_stepped=True)  # a ``Job`` may update without one

    def _record_commit(self) -> None:
        """Have the predicted step wait for its gradients, and then for the host to commit them."""
        machine = self.machine
        stream = machine.backend.current_stream(-1)
        commit = commit_work(self.config.replicas, len(self.trainee.params))
        with machine.lock:
            machine.recorder.add(SYNC_STREAM, stream)
            machine.recorder.add_work(LAUNCH, stream, commit)

    def _mark_busy(self, is_busy: bool) -> None:
        if self.dry_run.replicas and self.me.position == 0:
            file = busy_file(self.dry_run.folder, self.me.replica)
            file.touch() if is_busy else file.unlink(missing_ok=True)

    def _measure(self, step_s: float) -> None:
        self._measured = True
        limit_s = self.config.timeouts.round / self._factor()
        buckets = (self._full_size or self.config.ftar).buckets
        sizes = sum(buckets), sum(tensor.nbytes for tensor in self.trainee.tensors)
        report(self.dry_run.folder, Sizes(*sizes, self._tracks_elements))
        if step_s > limit_s:
            raise ConfigError(
                f"timeouts.round is {limit_s:g} s, and a step needs {step_s:.3g} s even at the peak rate of "
                "the GPU: raise it, or no round will end in time"
            )
