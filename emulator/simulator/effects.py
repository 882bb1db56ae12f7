"""Carries out faults on the virtual operating system, and charges each to its row of ``costs.py``."""

import errno
import math
import signal
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final

from faultinject import kind_of
from faultinject.live.injector import DEVICE_ERRORS
from faultinject.vocabulary import devices, job, network, operation, processes, store, transfer
from faultinject.vocabulary.base import Fault

from . import costs
from .cluster import CHECKPOINTS, NODE_RESTART_S, RUN, Rank, Wait
from .costs import Cost
from .history import WaitTrait
from .judge import Judge
from .operator import Operator
from .store_log import log_of
from .system import signals
from .system.disk import File, Operation, disk
from .system.kernel import Host, Process, failure, kernel
from .system.network import Socket
from .system.network import network as wires

NOTICE_S: Final = 30.0  # until a scheduler kills a node
REBOOT_S: Final = 8.0
REPAIR_S: Final = 120.0  # until a lost node returns, if a spare can take its place
EVICTION_S: Final = 10.0  # until a silent launcher is replaced
ORDER_S: Final = 10.0  # until a command has reached the job


def _for_a_while[T](present: list[T], fault: T, seconds: float) -> None:
    present.append(fault)
    kernel.after(seconds, lambda: present.remove(fault))


class Effects:
    """Has a method for each kind of fault that is simulated, with the kind's name.

    failing_step:  from this step on, every script raises an error
    server_waits:  those that every script meets, also after a restart
    """

    def __init__(self, judge: Judge) -> None:
        self._judge = judge
        self._cluster = judge.cluster
        self._faults = judge.faults
        self._account = judge.account
        self._launch = judge.cluster.launch
        self._all = range(self._launch.replicas)
        self._spares = self._launch.spares
        self._hangs = Counter[int]()  # those outside the measured steps, by replica
        self.failing_step = math.inf
        self.server_waits: list[Wait] = []
        self.on_next_start: dict[tuple[int, int], Callable[[Rank], object]] = {}

    def submitted(self) -> None:
        """Note a new submission, for which the user has mended a step that always failed."""
        self.failing_step = math.inf
        if "typo" in self._launch.changes:
            self._always_fails()

    def has_target(self, fault: Fault) -> bool:
        """Return whether the job runs, and so does the replica that ``fault`` names."""
        runs = any(process.status is None for process in self._cluster.main)
        return bool(self._ranks(fault)) if fault.target().replica is not None else runs

    def inject(self, fault: Fault, wait: Sequence[WaitTrait] = ()) -> None:
        self._judge.disturbed()
        getattr(self, kind_of(fault))(fault, *wait)
        if self._judge.history.has_bucket:
            self._charge_isolation()

    def _charge_isolation(self) -> None:
        """A launcher that has lost both its bucket and a node stops the store, since it may be cut off."""
        ends_s = [one.over_s for one in self._account.charges if one.cost is costs.STORAGE_OUTAGE]
        may_lack_node = self._account.has(
            costs.LOST_HOST, costs.CUT_OFF, costs.NETWORK_OUTAGE, costs.PREEMPTION
        )
        if may_lack_node and max(ends_s, default=0.0) > kernel.now:
            self._faults.charge(costs.STORE_OUTAGE, (), max(ends_s) - kernel.now + costs.RECONNECT_S)

    # -- the row of a fault --------------------------------------------------------------------

    def _ranks(self, fault: Fault) -> list[Rank]:
        target = fault.target()
        ranks = self._cluster.living_ranks(target.replica)
        return [rank for rank in ranks if target.name != "rank" or rank.position == target.value[1]]

    def _host(self, fault: Fault) -> Host:
        return self._ranks(fault)[-1].process.host

    def _on(self, hosts: Collection[Host]) -> list[Process]:
        return [process for process in self._cluster.living() if process.host in hosts]

    def _without_host_s(self, seconds: float) -> float:
        """Return for how long a replica lacks a host if one is away for ``seconds``."""
        self._spares -= 1
        if self._spares >= 0 and not self._account.charges:
            return 0.0
        self._account.may_fail_job |= seconds + 2 * NODE_RESTART_S > costs.GIVE_UP_S
        return seconds + NODE_RESTART_S

    def _is_stuck(self, cost: Cost, ranks: Sequence[Rank], seconds: float = math.inf) -> None:
        """Charge a hang or freeze of ``ranks``. It is found quickly only in the measured steps."""
        if seconds < costs.BRIEF_S or self._launch.way == "alone":
            self._delay(seconds)
        if seconds < costs.BRIEF_S:
            return
        replica = ranks[0].replica
        is_repeated = self._account.has(costs.HANG, costs.BLOCKING_HANG, costs.WAIT, costs.UNTIMED_HANG)
        if cost is not costs.FREEZE and seconds > costs.SPARED_WAIT_S:
            self._judge.long_stalls += 1
            is_repeated |= self._judge.long_stalls > costs.WAIT_RESTARTS
        is_timed = all(rank.steps_begun > 1 and not rank.has_left_loop for rank in ranks)
        # A script meets a hang only in its next computation, and so after the pause.
        is_timed &= not (cost is costs.FREEZE and any(rank.is_paused for rank in ranks))
        self._faults.charge(cost, [replica], victims=ranks, over_after_s=seconds)
        if (is_repeated or not is_timed) and seconds > cost.wait_s:
            charge = self._faults.charge(costs.UNTIMED_HANG, [replica], victims=ranks, over_after_s=seconds)
            charge.backoff_s += charge.cost.wait_s * (2 ** self._hangs[replica] - 1)
            self._hangs[replica] += 1

    def _delay(self, seconds: float) -> None:
        self._faults.charge(costs.DELAY, (), seconds).over_s += seconds  # for TCP's backoff
        self._account.unsaveable_s += 2 * seconds

    def _cut(self, cut: Callable[[Host, Host], bool], replicas: Collection[int], seconds: float) -> None:
        """Keep hosts apart, which cuts off ``replicas``, or some of them."""
        _for_a_while(wires.cuts, cut, seconds)
        if 2 * seconds < costs.BRIEF_S:
            self._delay(seconds)
            return
        cost = costs.CUT_OFF if len(replicas) == 1 else costs.NETWORK_OUTAGE
        self._faults.charge(cost, replicas, seconds).over_s += seconds  # for TCP's backoff
        self._account.unsaveable_s += 2 * seconds
        launch = self._launch
        can_take_over = launch.replicas > 1 or launch.spares >= launch.hosts
        if self._account.unsaveable_s > 2 * costs.GRACE_S and can_take_over:
            self._account.is_state_lost |= not self._faults.holders()

    def _always_fails(self) -> None:
        """Charge the errors after which the job is given up."""
        for _ in range(2 * costs.RETRIES):  # it also tries the checkpoint before, or another host
            self._faults.charge(costs.ERROR, self._all).over_s = math.inf
        self._account.allow_restart(self._all, math.inf)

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
        self._faults.charge(costs.KILL, {rank.replica for rank in ranks})
        self._cluster.kill(rank.process for rank in ranks)

    def _lose_power(self, hosts: Sequence[Host]) -> None:
        ranks = [rank for rank in self._cluster.living_ranks() if rank.process.host in hosts]
        self._faults.charge(costs.LOST_HOST, {rank.replica for rank in ranks}, REBOOT_S)
        self._account.unsaveable_s += REBOOT_S
        self._account.may_fail_job |= self._cluster.head in hosts
        self._judge.may_lack_logs = True
        for host in hosts:
            host.has_power = False
            kernel.after(REBOOT_S, partial(setattr, host, "has_power", True))
            disk.lose_cache(host)
        self._cluster.kill(self._on(hosts))
        if self._cluster.head in hosts:  # it also serves the files
            present = [save for save in self._judge.observer.saves if save.exists]
            disk.lose_journal()
            for save in present:
                save.counts &= save.exists and not save.awaits_seal

    def hang(self, fault: processes.Hang, *traits: WaitTrait) -> None:
        for rank in self._ranks(fault):
            self._hang(rank, *traits)

    def _hang(self, rank: Rank, *traits: WaitTrait) -> None:
        self._is_stuck(costs.BLOCKING_HANG if traits else costs.HANG, [rank])
        self._account.may_fail_job |= rank.has_left_loop and not rank.has_raised  # its export is lost
        rank.waits.append(Wait(math.inf, "gil" in traits, "hook" in traits))

    def hang_at_start(self, fault: processes.HangAtStart) -> None:
        """Kill a rank, and let its successor hang before it joins the job."""

        def hang(rank: Rank) -> None:
            self._hang(rank)
            self._account.may_fail_job = True  # the job may end without this replica

        self.on_next_start[fault.rank] = hang
        self.all_replicas_crash(fault)

    def pause(self, fault: processes.Pause) -> None:
        ranks = self._ranks(fault)
        is_awaited = len(self._all) == 1 and not self._account.charges and fault.duration < costs.HOST_GRACE_S
        if is_awaited:
            self._delay(fault.duration)
        elif fault.host and fault.duration >= costs.BRIEF_S:
            away_s = self._without_host_s(fault.duration)
            self._faults.charge(costs.LOST_HOST, [ranks[0].replica], away_s, ranks, fault.duration)
        else:
            self._is_stuck(costs.FREEZE, ranks, fault.duration)
        is_at_end = self._judge.observer.newest.step >= self._launch.until or self._judge.may_end_early
        self._account.may_fail_job |= is_at_end and fault.duration > costs.GIVE_UP_S  # idle after its loop
        for process in self._on([self._host(fault)]) if fault.host else [rank.process for rank in ranks]:
            signals.suspend(process, fault.duration)

    def _raise(self, fault: Fault, error: str) -> None:
        ranks = self._ranks(fault)
        self._faults.charge(costs.ERROR, {rank.replica for rank in ranks}, victims=ranks)
        for rank in ranks:
            rank.error = error

    def out_of_memory(self, fault: devices.OutOfMemory, *traits: WaitTrait) -> None:
        self._raise(fault, DEVICE_ERRORS["out_of_memory"])
        for rank in (
            self._ranks(fault) if "hook" in traits and self._judge.history.script == "trainer" else ()
        ):
            rank.error, rank.hook_error = "", rank.error

    def corrupt_parameter(self, fault: devices.CorruptParameter) -> None:
        """Let the script fail at a moment at which it has changed its weights."""
        self._faults.charge(costs.KILL, [fault.rank[0]], victims=self._ranks(fault))
        for rank in self._ranks(fault):
            rank.error, rank.fails_perturbed = DEVICE_ERRORS["out_of_memory"], True

    def uncorrectable_ecc(self, fault: devices.UncorrectableEcc) -> None:
        self._raise(fault, DEVICE_ERRORS["uncorrectable_ecc"])
        self._cluster.add_node()  # since the host is excluded

    def all_replicas_raise(self, fault: job.AllReplicasRaise) -> None:
        self._raise(fault, "every replica fails")

    def step_always_fails(self, fault: job.StepAlwaysFails) -> None:
        self.failing_step = min(self.failing_step, self._judge.observer.newest.step + 1)
        self._always_fails()

    def loader_stuck(self, fault: transfer.LoaderStuck, *traits: WaitTrait) -> None:
        """Let scripts wait in silence. No step may be lost for that before the full limit."""
        ranks, seconds = self._ranks(fault), fault.duration
        wait = Wait(kernel.now + seconds, "gil" in traits, "hook" in traits)
        if "server" in traits or "storage" in traits:
            self.server_waits.append(wait)
            self._charge_wait(wait, self._all)
        elif traits:
            self._charge_wait(wait, [ranks[0].replica])
        else:
            self._is_stuck(costs.HANG, ranks, seconds)
        for rank in ranks:
            rank.waits.append(wait)
        if "storage" in traits and kernel.random.randrange(2):
            self._disturb_storage(lambda operation, path: self._refuse(errno.EIO, path), seconds)
        elif "storage" in traits:  # as a hard mount does
            self._disturb_storage(lambda operation, path: kernel.sleep(wait.until_s - kernel.now), seconds)

    def _charge_wait(self, wait: Wait, replicas: Collection[int]) -> None:
        seconds, account = wait.until_s - kernel.now, self._account
        if seconds < costs.BRIEF_S:
            self._delay(seconds)
            return
        may_restart = seconds > costs.SPARED_WAIT_S
        self._judge.long_stalls += may_restart
        self._faults.charge(costs.WAIT._replace(restarts=may_restart), replicas, seconds)
        if wait.has_gil or wait.is_in_hook:
            account.unsaveable_s += seconds
        if wait.has_gil and may_restart and self._launch.way == "alone":  # a leader ends a silent rank
            account.is_state_lost |= self._launch.ranks > 1

    def evaluation(self, fault: job.Evaluation) -> None:
        ranks = self._ranks(fault)
        if len(ranks) < self._launch.ranks or any(rank.evaluation_s for rank in ranks):
            return  # all ranks of a replica must pause in the same step
        for rank in ranks:
            rank.evaluation_s, rank.evaluation_step = fault.duration, max(one.step for one in ranks) + 1

    # -- the scheduler -------------------------------------------------------------------------

    def _preempt(self, warned: Sequence[Process], killed: Sequence[Process], seconds: float) -> None:
        for process in warned:
            signals.send(process, signal.SIGTERM)
        kernel.after(seconds, partial(self._end_notice, killed, self._cluster.living_ranks()))

    def _end_notice(self, killed: Sequence[Process], earlier: Sequence[Rank]) -> None:
        """Kill what is left. A launcher that has come since may have given work to such a node."""
        nodes = [process for process in killed if process.status is None]
        later = (rank for rank in self._cluster.living_ranks() if rank not in earlier)
        if victims := [rank for rank in later if rank.process.parent in nodes]:
            self._judge.faults.charge(costs.LOST_HOST, {rank.replica for rank in victims}, victims=victims)
        self._cluster.kill(killed)

    def _excuse_if_only_paused(self, warned: Collection[int]) -> None:
        """A replica in a pause is no backup of the others, and leaves at SIGTERM without a save."""
        paused = {rank.replica for rank in self._cluster.living_ranks() if rank.is_paused} & {*warned}
        healthy = self._faults.holders()
        self._account.is_state_lost |= bool(healthy) and healthy <= paused and len(healthy) < len(self._all)

    def notice(self, fault: job.Notice) -> None:
        """Send SIGTERM to all processes, as Slurm does, or only to the first, as Kubernetes does."""
        self._excuse_if_only_paused(self._all)
        self._judge.is_preempted = not self._account.may_fail_job
        self._account.may_fail_job = True
        self._faults.charge(costs.PREEMPTION, self._all, fault.seconds, self._cluster.living_ranks())
        self._account.is_state_lost |= fault.seconds < NOTICE_S
        self._account.noticed(fault.seconds)
        everything = self._cluster.living()
        self._cluster.release()
        self._preempt(kernel.random.choice((everything, self._cluster.main)), everything, fault.seconds)

    def drain(self, fault: operation.Drain) -> None:
        """Send SIGTERM to a node of the replica, or without nodes to its ranks."""
        self._excuse_if_only_paused([fault.replica])
        warned, away_s = [rank.process for rank in self._ranks(fault)], 0.0
        if self._launch.way == "nodes":
            warned = [process for process in self._on([self._host(fault)]) if process.name.startswith("node")]
            self._cluster.keep_away(self._host(fault), fault.duration)
            away_s = self._without_host_s(fault.duration)
        self._faults.charge(costs.PREEMPTION, [fault.replica], away_s, self._ranks(fault))
        self._preempt(warned, warned, NOTICE_S)

    def node_lost(self, fault: job.NodeLost) -> None:
        """Kill a node. It returns at once, unless a spare can take its place."""
        host = self._host(fault)
        if not (away_s := self._without_host_s(0.0)):
            self._cluster.keep_away(host, REPAIR_S)
        self._faults.charge(costs.LOST_HOST, [fault.rank[0]], away_s, self._ranks(fault))
        self._cluster.kill(process for process in self._on([host]) if process.name.startswith("node"))

    def job_killed(self, fault: job.JobKilled) -> None:
        self._account.may_fail_job = True
        self._faults.charge(costs.KILL, self._all)
        self._cluster.release()
        self._cluster.kill(self._cluster.living())

    def launcher_killed(self, fault: job.LauncherKilled) -> None:
        self._account.may_fail_job = True
        if self._launch.way != "nodes":  # the next launcher adopts ranks on nodes
            self._faults.charge(costs.KILL, self._all)
        self._cluster.kill(self._cluster.main)
        self._replace_launcher(self._cluster.main[0])

    def _replace_launcher(self, launcher: Process) -> None:
        """Take the launcher's host for dead. Only a Trainer can begin with a checkpoint."""
        history = self._judge.history
        if history.has_bucket and history.script == "trainer" and launcher.host is self._cluster.head:
            self._excuse_if_only_paused(self._all)
            self._account.may_fail_job = True
            self._faults.charge(costs.PREEMPTION, self._all, victims=self._cluster.living_ranks())
            self._account.unsaveable_s += costs.WITHOUT_STORE_S
            self._judge.forget_folder()
            self._cluster.replace_head()

    def launcher_down(self, fault: operation.LauncherDown) -> None:
        """Freeze the launcher. If it is replaced, the job may not wait for it to wake."""
        history, launcher = self._judge.history, self._cluster.main[0]
        if not (history.has_bucket and history.script == "trainer" and fault.duration > 2 * EVICTION_S):
            self._freeze("launcher", costs.LAUNCHER_OUTAGE, fault.duration)
            return
        self._freeze("launcher", costs.LAUNCHER_OUTAGE, EVICTION_S)
        signals.suspend(launcher, fault.duration)

        def evict() -> None:
            if launcher.status is None:
                self._replace_launcher(launcher)

        kernel.after(EVICTION_S, evict)

    def _freeze(self, name: str, cost: Cost, seconds: float) -> None:
        self._faults.charge(cost, (), seconds)
        self._account.unsaveable_s += seconds
        for process in self._cluster.living(name):
            signals.suspend(process, seconds)

    # -- the store and the network -------------------------------------------------------------

    def store_away(self, fault: store.StoreAway) -> None:
        self._freeze("store", costs.STORE_OUTAGE, fault.duration)
        if fault.duration > costs.GIVE_UP_S:  # only a replica that has joined waits for ever
            self._faults.charge(costs.ERROR, set(self._all) - self._faults.holders(), fault.duration)

    def store_restart(self, fault: Fault) -> None:
        if any(save.step >= self._launch.until for save in self._judge.observer.saves):
            self._faults.charge(costs.UNHEARD_EXIT)
        frozen = (one.over_s for one in self._account.charges if one.cost is costs.LAUNCHER_OUTAGE)
        self._faults.charge(costs.STORE_OUTAGE, (), max([kernel.now, *frozen]) - kernel.now)
        self._cluster.kill(self._cluster.living("store"))

    def store_slow(self, fault: store.StoreSlow) -> None:
        """Let the run's folder stall for the store and the launcher, as a network mount can."""
        until_s = kernel.now + fault.duration

        def wait(operation: Operation, path: str) -> None:
            if kernel.process.name in ("store", "launcher") and path.startswith(RUN):
                self._account.may_fail_job |= not self._cluster.living("store")  # a launch has a time limit
                kernel.sleep(until_s - kernel.now)

        self._faults.charge(costs.STORE_OUTAGE, (), fault.duration)
        self._account.unsaveable_s += fault.duration
        _for_a_while(disk.hazards, wait, fault.duration)

    def store_empty(self, fault: store.StoreEmpty) -> None:
        if self._judge.observer.newest.step and self._cluster.living("store"):
            self.store_restart(fault)
            disk.put(log_of(self._cluster.folder), None)
            self._judge.may_lack_logs = True
            # The rebuilt head lacks a replica that had not joined, which therefore starts again.
            late = {rank.replica for rank in self._cluster.living_ranks() if not rank.has_trained}
            self._faults.charge(costs.ERROR, late)
            self._faults.charge(costs.STORE_LOSS, self._all)

    def partition(self, fault: network.Partition) -> None:
        """Cut the hosts of two groups apart. The launcher is on the store's host."""
        ranks = self._cluster.living_ranks()
        one, other = (
            [rank.process.host for rank in ranks if rank.replica in group]
            + ([self._cluster.head] if "store" in group else [])
            for group in fault.groups or ()
        )

        def cut(a: Host, b: Host) -> bool:
            return (a in one and b in other) or (b in one and a in other)

        self._cut(cut, self._all, fault.duration)

    def link_flap(self, fault: network.LinkFlap) -> None:
        """Take the building's network down, or one host's. Of a rank, reset the connections to other replicas
        and the store."""
        if fault.building is not None:
            self._cut(lambda *ends: True, self._all, fault.duration)
            return
        ranks, host = self._ranks(fault), self._host(fault)
        if fault.host is not None:
            self._cut(lambda *ends: host in ends, [ranks[0].replica], fault.duration)
            if (
                self._launch.hosts > 1
                and self._launch.spares
                and self._account.unsaveable_s > 2 * costs.HOST_GRACE_S
            ):
                self._account.is_state_lost |= not self._faults.holders()
            return
        self._faults.charge(costs.STORE_OUTAGE)
        own = [rank.process for rank in self._cluster.living_ranks(ranks[0].replica)]
        for end in ranks[0].process.descriptors.values():
            if isinstance(end, Socket) and end.peer is not None and end.peer.process not in own:
                end.fail(errno.ECONNRESET)
                end.peer.fail(errno.ECONNRESET)

    def message_delay(self, fault: network.MessageDelay) -> None:
        """Delay what the ranks send on the connections that they have dialled, so that others overtake it."""
        senders = [rank.process for rank in self._ranks(fault)]
        self._faults.charge(costs.DELAY, (), fault.duration)
        self._account.unsaveable_s += 20 * fault.seconds  # a last save takes several round trips

        def delay_s(end: Socket) -> float:
            return fault.seconds if end.has_dialled and end.process in senders else 0.0

        _for_a_while(wires.delays, delay_s, fault.duration)

    def corrupt_range(self, fault: transfer.CorruptRange) -> None:
        """Kill a rank, and flip a bit of the first weights that its replica is then sent."""

        def spoilt(end: Socket, data: bytes) -> bytes:
            if end.peer is not None and end.peer.process.name.startswith(f"rank {fault.rank[0]}/"):
                for weights in self._judge.observer.known_weights():
                    if b"RangeData" in data and (at := data.find(weights[:4])) >= 0 and any(weights[:4]):
                        wires.spoils = [other for other in wires.spoils if other is not spoilt]
                        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
            return data

        wires.spoils.append(spoilt)
        self.all_replicas_crash(fault)

    # -- the storage of checkpoints ------------------------------------------------------------

    def _disturb_storage(self, act: Callable[[Operation, str], object], lasts_s: float) -> None:
        def hazard(operation: Operation, path: str) -> None:
            if path.startswith(CHECKPOINTS):
                ranks = [rank for rank in self._cluster.ranks if rank.process is kernel.process]
                if not any(rank.has_trained for rank in ranks):  # a start may need the storage
                    self._faults.allow_restart([rank.replica for rank in ranks])
                    self._account.may_fail_job = True
                act(operation, path)

        self._faults.charge(costs.STORAGE_OUTAGE, (), lasts_s)
        self._account.unsaveable_s += lasts_s
        _for_a_while(disk.hazards, hazard, lasts_s)

    def _refuse(self, code: int, path: str) -> None:
        self._judge.observer.refused_s = kernel.now
        raise failure(code, path)

    def disk_full(self, fault: transfer.DiskFull) -> None:
        """Refuse the writes of one host to the checkpoints."""
        host = self._host(fault)
        spoiled_s = [self._judge.history.save_s]  # the first refusal may come at the very end of a save

        def refuse(operation: Operation, path: str) -> None:
            if operation == "write" and kernel.process.host is host:
                self._account.unsaveable_s += spoiled_s.pop() if spoiled_s else 0.0
                self._refuse(errno.ENOSPC, path)

        self._disturb_storage(refuse, fault.duration)

    def checkpoint_unreadable(self, fault: job.CheckpointUnreadable) -> None:
        """Let the file server answer one host's calls with an error. Without a replica it answers all so,
        and since the samples lie there too, every script fails."""
        hosts = list(kernel.hosts.values()) if fault.replica is None else [self._host(fault)]
        if fault.replica is None:
            self._raise(fault, "the samples cannot be read")

        def refuse(operation: Operation, path: str) -> None:
            if kernel.process.host in hosts:
                self._refuse(errno.EIO, path)

        self._disturb_storage(refuse, fault.duration)

    def disk_slow(self, fault: job.DiskSlow) -> None:
        """Let each call wait, at most until the fault is over."""
        until_s = kernel.now + fault.duration

        def wait(operation: Operation, path: str) -> None:
            kernel.sleep(min(fault.seconds, until_s - kernel.now))

        self._disturb_storage(wait, fault.duration)

    def checkpoint_damaged(self, fault: transfer.CheckpointDamaged) -> None:
        """Damage the newest checkpoint. The operator tells the job to forget it if a rank asks for that."""
        saves = self._judge.observer.saves
        for newest in [save for save in saves if save.counts and save.exists][-1:]:
            files = [found for found in disk.walk(newest.files) if found[0].endswith((".shard", ".distcp"))]
            path, file = files[fault.position % len(files)]
            assert isinstance(file, File)
            whole = newest.backup.setdefault(path, file).content  # an earlier fault may have damaged it
            torn = whole[:8] + bytes(byte ^ 1 for byte in whole[8:])
            disk.put(path, {"torn": File(bytes(torn)), "truncated": File(), "missing": None}[fault.damage])
            self._judge.observer.damaged(newest)
            if path.endswith(".distcp"):  # nothing says how many raw shards there should be
                self._judge.check_listing(newest, "DAMAGED")
            self._judge.damaged.append(newest)

    # -- the operator --------------------------------------------------------------------------

    def order(self, fault: job.Order) -> None:
        if fault.order == "leave":
            self._faults.charge(costs.PREEMPTION, [fault.replica], ORDER_S, self._ranks(fault))
        Operator(self._judge).order(fault)

    def second_submission(self, fault: job.SecondSubmission) -> None:
        Operator(self._judge).submit_again()

    def live_page(self, fault: job.LivePage) -> None:
        self._cluster.command("status", self._cluster.folder)

    def foreign_files(self, fault: job.ForeignFiles) -> None:
        for save in self._judge.observer.saves[-1:]:
            if save.exists:
                for path in (f"{save.path}/export.pt", f"{save.path}.backup"):
                    disk.put(path, File(b"a user's"))
                    self._judge.foreign_files.append(path)
