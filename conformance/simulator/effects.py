"""Carries out faults on the virtual operating system, and says beside each what it may cost the job.

The costs are the promises of docs/guarantees.md and docs/outages.md, for the default timeouts.
"""

from __future__ import annotations

import errno
import math
import signal
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final, TypeVar

from faultinject import kind_of
from faultinject.live.injector import DEVICE_ERRORS
from faultinject.vocabulary import devices, job, network, operation, processes, store, transfer
from faultinject.vocabulary.base import Fault

from .cluster import CHECKPOINTS, NODE_RESTART_S, RUN, Rank
from .excuses import CLOSE_S
from .judge import Judge
from .operator import Operator
from .system import signals
from .system.disk import File, Operation, disk
from .system.kernel import Host, Process, failure, kernel
from .system.network import Socket
from .system.network import network as wires

HARMLESS_S: Final = 2.0  # a shorter silence reaches no timeout
HANG_LIMIT_S: Final = 600.0  # FTHSDP_HANG_SECONDS
HANG_S: Final = 700.0  # FTHSDP_HANG_SECONDS, and the interval at which it is checked
HUNG_START_S: Final = 840.0  # FTHSDP_HANG_SECONDS, and two of the intervals at which a start is checked
HANG_UP_S: Final = 0.01  # until a killed process has closed its connections
NODE_SILENCE_S: Final = 11.0  # until the launcher gives up the ranks of a node that is gone
NOTICE_S: Final = 30.0  # until a scheduler kills a node
REBOOT_S: Final = 8.0
START_S: Final = 0.1, 1.0  # between the starts of a replica's ranks, on one host and on several
ORDER_S: Final = 10.0  # until a command has reached the job
RETRIES: Final = 5  # --tries
T = TypeVar("T")


def _for_a_while(present: list[T], fault: T, seconds: float) -> None:
    present.append(fault)
    kernel.after(seconds, lambda: present.remove(fault))


class Effects:
    """Has a method for each kind of fault that is simulated, with the kind's name.

    failing_step:  from this step on, every script raises an error
    """

    def __init__(self, judge: Judge) -> None:
        self._judge = judge
        self._cluster = judge.cluster
        self._excuses = judge.excuses
        self._launch = judge.cluster.launch
        self._all = range(self._launch.replicas)
        self._failures = 0
        self._hung_starts = Counter[int]()  # by replica
        self.failing_step = math.inf
        self.on_next_start: dict[tuple[int, int], Callable[[Rank], object]] = {}

    def submitted(self) -> None:
        """Note a new submission, for which the user has mended a step that always failed."""
        self.failing_step = math.inf
        if "typo" in self._launch.changes:
            self._excuses.failure = True
            self._excuses.restart(self._all, math.inf)

    def has_target(self, fault: Fault) -> bool:
        """Return whether the job runs, and so does the replica that ``fault`` names."""
        runs = any(process.status is None for process in self._cluster.main)
        return bool(self._ranks(fault)) if fault.target().replica is not None else runs

    def inject(self, fault: Fault) -> None:
        self._excuses.stall(0.0)
        getattr(self, kind_of(fault))(fault)

    # -- what faults cost ----------------------------------------------------------------------

    def _ranks(self, fault: Fault) -> list[Rank]:
        target = fault.target()
        ranks = self._cluster.living_ranks(target.replica)
        return [rank for rank in ranks if target.name != "rank" or rank.position == target.value[1]]

    def _host(self, fault: Fault) -> Host:
        return self._ranks(fault)[-1].process.host

    def _on(self, hosts: Collection[Host]) -> list[Process]:
        return [process for process in self._cluster.living() if process.host in hosts]

    def _fails(self, replicas: Collection[int], lasts_s: float = 0.0) -> None:
        """Note that ``replicas`` will exit, but can save first."""
        self._failures += 1
        self._excuses.restart(replicas, lasts_s + START_S[self._launch.hosts > 1])
        self._excuses.must_save = True
        self._excuses.failure |= self._launch.way == "alone" or self._failures >= RETRIES
        self._excuses.stall(0.0, 2.0**self._failures)  # the backoff
        history = self._judge.history
        for rank in self._cluster.living_ranks():
            if history.script == "driver" and kernel.now < rank.started_s + history.save_s:
                self._excuses.first_save_s = history.save_s
            if rank.hangs and rank.replica not in replicas and not self._has_quorum():
                self._excuses.stall(0.0, self._hang_s(rank))

    def _hang_s(self, rank: Rank) -> float:
        """Return for how long a hang of ``rank`` may hold the job up."""
        if not rank.has_trained:
            return HUNG_START_S * 2.0 ** (self._hung_starts[rank.replica] - 1)  # a slow start gets longer
        return CLOSE_S if self._has_quorum() else HANG_S

    def _has_quorum(self) -> bool:
        """Without a quorum of healthy replicas, a hang cannot be told from a long step."""
        return bool(len(self._healthy()) >= self._judge.history.settings.get("min_replicas", 1))

    def _loses(self, replicas: Collection[int], lasts_s: float = 0.0) -> None:
        """Note that the state of ``replicas`` may be gone. Steps may be lost if no other has the newest."""
        self._fails(replicas, lasts_s)
        self._excuses.lost_steps |= not self._healthy()

    def _healthy(self) -> set[int]:
        """Return the replicas that train on the newest state, and that no fault has hit."""
        witness = self._judge.witness
        spared = (rank for rank in self._cluster.living_ranks() if not self._excuses.may_fail(rank))
        trained = (rank for rank in spared if rank.has_trained and rank.step_at_s >= witness.rolled_back_s)
        return {rank.replica for rank in trained if rank.step >= witness.newest.step - 1}

    def _is_silent(self, replicas: Collection[int], lasts_s: float) -> None:
        """Note that nothing is heard of ``replicas`` for a while."""
        if lasts_s < HARMLESS_S:
            self._excuses.stall(lasts_s)
        else:
            self._excuses.stall(lasts_s, lasts_s + CLOSE_S)  # TCP's backoff can double an outage
            self._loses(replicas, 2 * lasts_s)
        self._excuses.storage_away_s += lasts_s

    def _ends_job(self) -> None:
        self._excuses.failure = True
        self._fails(self._all, NOTICE_S if self._cluster.living("launcher") else 0.0)

    # -- processes -----------------------------------------------------------------------------

    def crash(self, fault: processes.Crash) -> None:
        """Kill ranks. A host or the building loses its power instead."""
        if fault.building is not None:
            self._lose_power([host for host in kernel.hosts.values() if host is not self._cluster.login])
        elif fault.host is not None:
            self._lose_power([self._host(fault)])
        else:
            self.all_replicas_crash(fault)

    def all_replicas_crash(self, fault: Fault) -> None:
        ranks = self._ranks(fault)
        self._loses({rank.replica for rank in ranks})
        self._cluster.kill(rank.process for rank in ranks)

    def _lose_power(self, hosts: Sequence[Host]) -> None:
        ranks = [rank for rank in self._cluster.living_ranks() if rank.process.host in hosts]
        self._is_silent({rank.replica for rank in ranks}, REBOOT_S)
        self._excuses.failure |= self._cluster.head in hosts
        self._excuses.unexamined = "a power loss has shortened the journals"
        for host in hosts:
            host.has_power = False
            kernel.after(REBOOT_S, partial(setattr, host, "has_power", True))
            disk.lose_cache(host)
        self._cluster.kill(self._on(hosts))
        if self._cluster.head in hosts:  # it also serves the files
            present = [save for save in self._judge.witness.saves if save.exists]
            disk.lose_journal()
            for save in present:
                save.counts &= save.exists and not save.awaits_seal

    def hang(self, fault: processes.Hang) -> None:
        self._fails([fault.rank[0]])
        for rank in self._ranks(fault):
            self._hang(rank)

    def _hang(self, rank: Rank) -> None:
        self._hung_starts[rank.replica] += not (rank.has_trained or rank.hangs)
        rank.hangs = True
        self._excuses.stall(0.0, self._hang_s(rank))

    def hang_at_start(self, fault: processes.HangAtStart) -> None:
        """Kill a rank, and let its successor hang before it joins the job."""

        def hang(rank: Rank) -> None:
            self._fails([rank.replica])
            self._hang(rank)
            self._excuses.failure = True  # the job may end without this replica

        self.on_next_start[fault.rank] = hang
        self.all_replicas_crash(fault)

    def pause(self, fault: processes.Pause) -> None:
        ranks = self._ranks(fault)
        self._is_silent([ranks[0].replica], fault.duration)
        is_at_end = self._judge.witness.newest.step >= self._launch.until or self._excuses.early_end
        self._excuses.failure |= is_at_end and fault.duration > HANG_LIMIT_S  # it is idle after its loop
        for process in self._on([self._host(fault)]) if fault.host else [rank.process for rank in ranks]:
            signals.suspend(process, fault.duration)

    def _raise(self, fault: Fault, error: str) -> None:
        ranks = self._ranks(fault)
        self._fails({rank.replica for rank in ranks})
        for rank in ranks:
            rank.error = error

    def out_of_memory(self, fault: devices.OutOfMemory) -> None:
        self._raise(fault, DEVICE_ERRORS["out_of_memory"])

    def corrupt_parameter(self, fault: devices.CorruptParameter) -> None:
        """Let the script fail at a moment at which it has changed its weights."""
        self._loses([fault.rank[0]])
        for rank in self._ranks(fault):
            rank.error, rank.fails_perturbed = DEVICE_ERRORS["out_of_memory"], True

    def uncorrectable_ecc(self, fault: devices.UncorrectableEcc) -> None:
        self._raise(fault, DEVICE_ERRORS["uncorrectable_ecc"])
        self._cluster.add_node()  # since the host is excluded

    def all_replicas_raise(self, fault: job.AllReplicasRaise) -> None:
        self._raise(fault, "every replica fails")

    def step_always_fails(self, fault: job.StepAlwaysFails) -> None:
        self.failing_step = min(self.failing_step, self._judge.witness.newest.step + 1)
        history = self._judge.history
        lasts_s = CLOSE_S + 2 * RETRIES * (3 * history.step_s + 2 * history.save_s)
        self._ends_job()
        self._excuses.restart(self._all, math.inf)
        self._excuses.stall(0.0, lasts_s)

    def loader_stuck(self, fault: transfer.LoaderStuck) -> None:
        ranks = self._ranks(fault)
        self._is_silent([ranks[0].replica], fault.duration)
        for rank in ranks:
            rank.waits_until_s = kernel.now + fault.duration

    def evaluation(self, fault: job.Evaluation) -> None:
        ranks = self._ranks(fault)
        if len(ranks) < self._launch.ranks or any(rank.evaluation_s for rank in ranks):
            return  # all ranks of a replica must pause in the same step
        self._excuses.storage_away_s += fault.duration
        for rank in ranks:
            rank.evaluation_s, rank.evaluation_step = fault.duration, max(one.step for one in ranks) + 1

    # -- the scheduler -------------------------------------------------------------------------

    def _preempt(self, warned: Sequence[Process], killed: Sequence[Process], seconds: float) -> None:
        for process in warned:
            signals.send(process, signal.SIGTERM)
        kernel.after(seconds, partial(self._cluster.kill, killed))

    def _excuse_if_only_paused(self, warned: Collection[int]) -> None:
        """A replica in a pause is no backup of the others, and leaves at SIGTERM without a save."""
        paused = {rank.replica for rank in self._cluster.living_ranks() if rank.is_paused} & {*warned}
        healthy = self._healthy()
        self._excuses.lost_steps |= bool(healthy) and healthy <= paused and len(healthy) < len(self._all)

    def notice(self, fault: job.Notice) -> None:
        """Send SIGTERM to all processes, as Slurm does, or only to the first, as Kubernetes does."""
        self._excuse_if_only_paused(self._all)
        self._excuses.is_preempted = not self._excuses.failure
        self._ends_job()
        self._excuses.lost_steps |= fault.seconds < NOTICE_S
        everything = self._cluster.living()
        self._cluster.release()
        self._preempt(kernel.random.choice((everything, self._cluster.main)), everything, fault.seconds)

    def drain(self, fault: operation.Drain) -> None:
        """Send SIGTERM to a node of the replica, or without nodes to its ranks."""
        self._excuse_if_only_paused([fault.replica])
        self._fails([fault.replica])
        warned = [rank.process for rank in self._ranks(fault)]
        if self._launch.way == "nodes":
            warned = [process for process in self._on([self._host(fault)]) if process.name.startswith("node")]
            self._cluster.keep_away(self._host(fault), fault.duration)
            self._excuses.stall(fault.duration)
            has_spare = self._launch.spares and self._failures == 1
            # The job ends if it has waited so long for the node, which needs a moment to start.
            self._excuses.failure |= fault.duration + 2 * NODE_RESTART_S > HANG_LIMIT_S and not has_spare
        self._preempt(warned, warned, NOTICE_S)

    def node_lost(self, fault: job.NodeLost) -> None:
        """Kill a node. It returns at once, unless a spare can take its place."""
        host = self._host(fault)
        if self._launch.spares and not self._failures:
            self._cluster.keep_away(host, CLOSE_S)
        self._loses([fault.rank[0]])
        self._excuses.stall(0.0, NODE_SILENCE_S)  # until then its lease holds, and its save is waited for
        self._cluster.kill(process for process in self._on([host]) if process.name.startswith("node"))

        def excuse_if_unheard() -> None:
            # The launcher takes a connection that closes late for silence, and awaits the only copy.
            if not self._healthy() and any(cut(host, self._cluster.head) for cut in wires.cuts):
                self._excuses.stall(0.0, CLOSE_S)

        kernel.after(HANG_UP_S, excuse_if_unheard)

    def job_killed(self, fault: job.JobKilled) -> None:
        self._excuses.failure = True
        self._loses(self._all)
        self._cluster.release()
        self._cluster.kill(self._cluster.living())

    def launcher_killed(self, fault: job.LauncherKilled) -> None:
        self._excuses.failure = True
        if self._launch.way != "nodes":  # the next launcher adopts ranks on nodes
            self._loses(self._all)
        self._cluster.kill(self._cluster.main)

    def launcher_down(self, fault: operation.LauncherDown) -> None:
        self._freeze("launcher", fault.duration)

    def _freeze(self, name: str, seconds: float) -> None:
        self._excuses.stall(seconds)
        self._excuses.storage_away_s += seconds
        for process in self._cluster.living(name):
            signals.suspend(process, seconds)

    # -- the store and the network -------------------------------------------------------------

    def store_away(self, fault: store.StoreAway) -> None:
        self._freeze("store", fault.duration)
        if fault.duration > HANG_LIMIT_S:  # only a replica that has joined waits for ever
            self._excuses.restart(set(self._all) - self._healthy(), fault.duration)

    def store_restart(self, fault: Fault) -> None:
        if any(save.step >= self._launch.until for save in self._judge.witness.saves):
            self._excuses.stall(0.0, CLOSE_S)  # a replica may exit unheard, and a late one then waits for it
        self._cluster.kill(self._cluster.living("store"))

    def store_slow(self, fault: store.StoreSlow) -> None:
        """Let the run's folder stall for the store and the launcher, as a network mount can."""
        until_s = kernel.now + fault.duration

        def wait(operation: Operation, path: str) -> None:
            if kernel.process.name in ("store", "launcher") and path.startswith(RUN):
                self._excuses.failure |= not self._cluster.living("store")  # a launch has a time limit
                kernel.sleep(until_s - kernel.now)

        self._excuses.stall(fault.duration)
        self._excuses.storage_away_s += fault.duration
        _for_a_while(disk.hazards, wait, fault.duration)

    def store_empty(self, fault: store.StoreEmpty) -> None:
        if self._judge.witness.newest.step and self._cluster.living("store"):
            self.store_restart(fault)
            disk.put(f"{self._cluster.folder}/store/store.wal", None)
            self._excuses.unexamined = "the store has lost its log"
            # The rebuilt head lacks a replica that had not joined, which therefore starts again.
            self._excuses.restart({r.replica for r in self._cluster.living_ranks() if not r.has_trained})

    def partition(self, fault: network.Partition) -> None:
        """Cut the hosts of two groups apart. The launcher is on the store's host."""
        ranks = self._cluster.living_ranks()
        one, other = (
            [rank.process.host for rank in ranks if rank.replica in group]
            + ([self._cluster.head] if "store" in group else [])
            for group in fault.groups or ()
        )
        self._is_silent(self._all, fault.duration)
        _for_a_while(
            wires.cuts, lambda a, b: (a in one and b in other) or (b in one and a in other), fault.duration
        )

    def link_flap(self, fault: network.LinkFlap) -> None:
        """Take a host off the network, or reset the connections of a rank to other replicas and the store."""
        ranks, host = self._ranks(fault), self._host(fault)
        if fault.host is not None:
            self._is_silent([ranks[0].replica], fault.duration)
            _for_a_while(wires.cuts, lambda *ends: host in ends, fault.duration)
            return
        own = [rank.process for rank in self._cluster.living_ranks(ranks[0].replica)]
        for end in ranks[0].process.descriptors.values():
            if isinstance(end, Socket) and end.peer is not None and end.peer.process not in own:
                end.fail(errno.ECONNRESET)
                end.peer.fail(errno.ECONNRESET)

    def message_delay(self, fault: network.MessageDelay) -> None:
        """Delay what the ranks send on the connections that they have dialled, so that others overtake it."""
        senders = [rank.process for rank in self._ranks(fault)]
        self._excuses.storage_away_s += 20 * fault.seconds  # a last save takes several round trips

        def delay_s(end: Socket) -> float:
            return fault.seconds if end.has_dialled and end.process in senders else 0.0

        _for_a_while(wires.delays, delay_s, fault.duration)

    def corrupt_range(self, fault: transfer.CorruptRange) -> None:
        """Kill a rank, and flip a bit of the first weights that its replica is then sent."""

        def spoilt(end: Socket, data: bytes) -> bytes:
            if end.peer is not None and end.peer.process.name.startswith(f"rank {fault.rank[0]}/"):
                for weights in self._judge.witness.known_weights():
                    if b"RangeData" in data and (at := data.find(weights[:4])) >= 0 and any(weights[:4]):
                        wires.spoils = [other for other in wires.spoils if other is not spoilt]
                        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
            return data

        wires.spoils.append(spoilt)
        self.all_replicas_crash(fault)

    # -- the storage of checkpoints ------------------------------------------------------------

    def _disturb_storage(
        self, act: Callable[[Operation, str], object], lasts_s: float, cost_s: float
    ) -> None:
        def hazard(operation: Operation, path: str) -> None:
            if path.startswith(CHECKPOINTS):
                ranks = [rank for rank in self._cluster.ranks if rank.process is kernel.process]
                if not any(rank.has_trained for rank in ranks):  # a start may need the storage
                    self._excuses.restart([rank.replica for rank in ranks], max(START_S))
                    self._excuses.failure = True
                act(operation, path)

        self._excuses.storage_away_s += cost_s
        self._excuses.stall(cost_s, cost_s)  # a backoff can double an outage
        self._excuses.healed_s = max(self._excuses.healed_s, kernel.now + lasts_s)
        _for_a_while(disk.hazards, hazard, lasts_s)

    def _refuse(self, code: int, path: str) -> None:
        self._excuses.refused_s = kernel.now
        raise failure(code, path)

    def disk_full(self, fault: transfer.DiskFull) -> None:
        """Refuse the writes of one host to the checkpoints."""
        host = self._host(fault)
        spoiled_s = [self._judge.history.save_s]  # the first refusal may come at the very end of a save

        def refuse(operation: Operation, path: str) -> None:
            if operation == "write" and kernel.process.host is host:
                self._excuses.storage_away_s += spoiled_s.pop() if spoiled_s else 0.0
                self._refuse(errno.ENOSPC, path)

        self._disturb_storage(refuse, fault.duration, fault.duration)

    def checkpoint_unreadable(self, fault: job.CheckpointUnreadable) -> None:
        """Let the file server answer one host's calls with an error. Without a replica it answers all so,
        and since the samples lie there too, every script fails."""
        hosts = list(kernel.hosts.values()) if fault.replica is None else [self._host(fault)]
        if fault.replica is None:
            self._raise(fault, "the samples cannot be read")

        def refuse(operation: Operation, path: str) -> None:
            if kernel.process.host in hosts:
                self._refuse(errno.EIO, path)

        self._disturb_storage(refuse, fault.duration, fault.duration)

    def disk_slow(self, fault: job.DiskSlow) -> None:
        """Let each call wait, at most until the fault is over."""
        until_s = kernel.now + fault.duration

        def wait(operation: Operation, path: str) -> None:
            kernel.sleep(min(fault.seconds, until_s - kernel.now))

        self._disturb_storage(wait, fault.duration, fault.duration)

    def checkpoint_damaged(self, fault: transfer.CheckpointDamaged) -> None:
        """Damage the newest checkpoint. The operator tells the job to forget it if a rank asks for that."""
        saves = self._judge.witness.saves
        for newest in [save for save in saves if save.counts and save.exists][-1:]:
            files = [found for found in disk.walk(newest.path) if found[0].endswith((".shard", ".distcp"))]
            path, file = files[fault.position % len(files)]
            assert isinstance(file, File)
            whole = newest.backup.setdefault(path, file).content  # an earlier fault may have damaged it
            torn = whole[:8] + bytes(byte ^ 1 for byte in whole[8:])
            disk.put(path, {"torn": File(bytes(torn)), "truncated": File(), "missing": None}[fault.damage])
            self._judge.witness.damaged(newest)
            if path.endswith(".distcp"):  # nothing says how many raw shards there should be
                self._judge.check_listing(newest, "DAMAGED")
            self._judge.damaged.append(newest)

    # -- the operator --------------------------------------------------------------------------

    def order(self, fault: job.Order) -> None:
        if fault.order == "leave":
            self._fails([fault.replica], ORDER_S)
        Operator(self._judge).order(fault)

    def second_submission(self, fault: job.SecondSubmission) -> None:
        Operator(self._judge).submit_again()

    def live_page(self, fault: job.LivePage) -> None:
        self._cluster.command("status", self._cluster.folder)

    def foreign_files(self, fault: job.ForeignFiles) -> None:
        for save in self._judge.witness.saves[-1:]:
            if save.exists:
                for path in (f"{save.path}/export.pt", f"{save.path}.backup"):
                    disk.put(path, File(b"a user's"))
                    self._judge.foreign_files.append(path)
