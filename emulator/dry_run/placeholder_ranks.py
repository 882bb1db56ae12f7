"""Runs *placeholder ranks*: the ranks of a replica that run the shipped driver, but not the user's script.

Each has its own connections, journal and checkpoints, and trains a ``SmallShard``. Hundreds share one process
and its event loop, without torch and without threads. That process is a child of the first rank of its node
that runs the script. As in a collective, a placeholder rank finishes a gradient only when that rank has.
"""

import contextlib
import gc
import ipaddress
import os
import resource
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import cache
from multiprocessing.connection import Connection, Pipe
from typing import Final, NamedTuple

from msgspec.structs import replace

from faultinject.journals.run_log import INJECTED
from faultinject.live.driver import StrikingDriver
from faultinject.live.effects import CLOCK_KINDS, NETWORK_KINDS
from ftruntime.data.sampler import batch_starts
from ftruntime.driver import Driver, Settings, Work, process
from ftruntime.driver.handlers import wait_reports
from ftruntime.driver.handlers.event_journal import EventJournal
from ftruntime.driver.peers import link, links, relay
from ftruntime.driver.process import AGAIN
from ftruntime.driver.worker import Fed, Item, Worker, carry_out
from ftruntime.launch.ranks import traffic
from ftruntime.launch.ranks.parent_death import bound
from ftruntime.log import clock_names
from ftruntime.log.rank_files import rank_name, top_folder
from ftruntime.observe import Observe, say
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.events import Pause
from ftruntime.stores import client
from ftruntime.system.file_limit import raise_file_limit
from ftruntime.wire import Loop, connection
from ftruntime.wire.loop import READ

from ._load_meter import LoadMeter
from ._shared_host import DialQueue, SparePorts
from .settings import DryRunSettings
from .small_shard import BUCKET_BYTES, SmallShard
from .striking import DryRunInjector

PROCESS_RANKS: Final = 512  # at most
FEWEST_PROCESS_RANKS: Final = 64  # they start in the time that a further process needs for its imports
CHECKPOINTS: Final = "light-checkpoints"  # in the job's folder
DETECTION_S: Final = 2.0  # for the protocol to notice that a child has ended, before its parent exits anyway
FINISH_S: Final = 60.0
LONGEST_KEEPALIVE_S: Final = 32_767  # that Linux allows
POLL_S: Final = 0.02
UNCOLLECTED_OBJECTS: Final = 600  # for each rank, whose connections and first steps keep 400 alive
MESSAGE_KINDS: Final = (*NETWORK_KINDS, "slow", "donor_lost", "donor_slow", "corrupt_range")


class Pass(NamedTuple):
    """Says that the script has finished a forward and backward pass.

    batch:  so many samples are dealt to each of the ``parts`` data-parallel ranks in turn
    data_ranks:  the data-parallel index of each position
    """

    corpus_digest: int
    batch: int
    parts: int
    data_ranks: Sequence[int]


class PlaceholderProcesses:
    """Starts placeholder ranks at ``positions``, beside the rank that ``settings`` describe. That rank exits
    if one of their processes fails. ``node`` is the id of the process that has started it."""

    def __init__(
        self, dry_run: DryRunSettings, settings: Settings, positions: Sequence[int], node: int
    ) -> None:
        self._finish_s = FINISH_S * dry_run.timeout_factor
        self._children: list[tuple[subprocess.Popen[bytes], Connection]] = []
        self._loop_left = False
        own = {"PYTHONPATH": os.pathsep.join(sys.path[1:]), "OMP_NUM_THREADS": "1"}
        program = f"import gc; gc.disable(); from {__name__} import main; main()"
        command = bound([sys.executable, "-P", "-c", program])
        # A replica that restarts should fill the machine alone, because the others wait for it.
        neighbours = max(1, dry_run.nodes // dry_run.shape.replicas) if _is_one_machine(settings) else 1
        count = _process_count(settings.config, positions, -(-len(os.sched_getaffinity(0)) // neighbours))
        for index in range(count):
            reading, writing = Pipe(duplex=False)
            with reading:
                child = subprocess.Popen(command, stdin=reading.fileno(), env=os.environ | own)
            # Low positions have children in the tree, and so most connections. The stride spreads them.
            writing.send((dry_run, settings, positions[index::count], node))
            self._children.append((child, writing))
            threading.Thread(
                target=self._watch, args=(child, settings), name="ft-placeholders", daemon=True
            ).start()

    def tell(self, message: Pass | Pause) -> None:
        self._loop_left |= isinstance(message, Pause) and message.final
        for _, pipe in self._children:
            with contextlib.suppress(BrokenPipeError):  # see _watch
                pipe.send(message)

    def wait(self) -> None:
        """Wait until the ranks have ended with the job. Raises RuntimeError if they have failed."""
        for child, _ in self._children:
            if status := child.wait(self._finish_s):
                raise RuntimeError(f"placeholder ranks have ended with status {status}")

    def _watch(self, child: subprocess.Popen[bytes], settings: Settings) -> None:
        status = child.wait()
        time.sleep(DETECTION_S)
        if status and not self._loop_left:
            say(f"placeholder ranks of replica {settings.replica} have ended with status {status}")
            os._exit(status if status > 0 else AGAIN)


def ignore_connections() -> None:
    """Make this node judge only by CPU time and files whether a starting rank works. To count the bytes on
    TCP connections it lists all of the host's, and with those of placeholder ranks it would miss its
    heartbeats."""
    vars(traffic)["_connections"] = lambda family: iter(())


def _is_one_machine(settings: Settings) -> bool:
    return settings.interface == "127.0.0.1"


def _process_count(config: JobConfig, positions: Sequence[int], cores: int) -> int:
    """Return how many processes the ranks at ``positions`` need, given the limit of open files, and to keep
    their ``cores`` busy."""
    parents = sum(position * config.fan_out < config.ranks_per_replica for position in positions)
    files = len(positions) * (4 + 4 * config.replicas) + 4 * config.fan_out * parents
    for_files = -(-files // resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    for_cores = min(cores, len(positions) // FEWEST_PROCESS_RANKS)
    return min(len(positions), max(for_files, for_cores, -(-len(positions) // PROCESS_RANKS)))


class LoopWorker(Worker):
    """Does the tasks of a training thread, in order, on an event loop.

    passes:  the script's passes that this rank has yet to follow. All ranks of a replica get the same
             requests for gradients, so each request takes one
    """

    def __init__(self, loop: Loop, settings: Settings, ended: Callable[[], object]) -> None:
        self.shard = SmallShard(settings.position, len(settings.config.ftar.buckets))
        self.passes = deque[Pass]()
        self._loop = loop
        self._settings = settings
        self._ended = ended
        self._items = deque[Item]()

    def put(self, item: Item) -> None:
        self._items.append(item)
        self._loop.soon(self.work)

    def work(self) -> None:
        """Do the queued tasks, up to the first gradient that the script has not finished."""
        while self._items and (self.passes or not isinstance(self._items[0], Work)):
            item = self._items.popleft()
            if item is None:
                self._ended()
            elif isinstance(item, Work):
                self._compute(item, self.passes.popleft())
            else:
                carry_out([item])

    def _compute(self, work: Work, done: Pass) -> None:
        work.corpus_digest = done.corpus_digest
        part = done.data_ranks[self._settings.position]
        starts = batch_starts(work.ranges, done.batch, part, done.parts)
        # The checker counts these as dealt, not as fed. It compares the loaders' samples with them.
        work.fed = Fed(part, [(stream, start, done.batch) for stream, start in starts])
        for bucket, block in enumerate(work.grads):
            block[:] = self.shard.gradient(work, bucket)
            work.ready(bucket)


class PlaceholderInjector(DryRunInjector):
    """Injects faults into a placeholder rank. A crash or a pause hits all ranks of its process."""

    driver: Driver

    def crash(self) -> None:
        """Kill this process. The launcher does not watch it, so the crash is logged here."""
        me = self.driver.rank.member.me
        if me.incarnation:
            self.log("crash", me.replica, me.incarnation, self.address()[1], INJECTED)
        super().crash()


class PlaceholderHost:
    """Runs the placeholder ranks of one process. The arguments are those of ``PlaceholderProcesses``."""

    def __init__(
        self, dry_run: DryRunSettings, parent: Settings, positions: Sequence[int], node: int
    ) -> None:
        vars(wait_reports)["TICK_S"] = dry_run.heartbeat_s
        # Every rank dials each absent replica twice in this interval, which can take all of the CPU time.
        vars(link)["REST_S"] = dry_run.heartbeat_s
        vars(relay)["REPEAT_S"] *= dry_run.heartbeat_s
        processes = dry_run.shape.ranks // len(positions) if dry_run.nodes else dry_run.shape.replicas
        vars(client)["Dial"] = DialQueue(processes).dial
        self._loop = Loop()
        self._dry_run = dry_run
        self._node = node
        self._running = len(positions)
        self._workers: list[LoopWorker] = []
        # The other all-reduces need torch.
        ftar = replace(parent.config.ftar, buckets=(BUCKET_BYTES,), sums="ring")
        shared = replace(parent, config=replace(parent.config, ftar=ftar), observe=Observe())
        if dry_run.replicas:
            shared = replace(shared, checkpoints=parent.checkpoints or dry_run.folder / CHECKPOINTS)
        if _is_one_machine(parent):  # each address has its own range of ports
            shared = replace(shared, interface=str(ipaddress.ip_address("127.64.0.0") + os.getpid()))
        elif dry_run.nodes:
            vars(links)["Listener"] = SparePorts().listener
        self._meter = LoadMeter(dry_run, shared, positions) if dry_run.runs_all_drivers else None
        self._drivers = [self._driver(shared, position) for position in positions]
        _announce_model(self._drivers[0].journal)

    def _driver(self, shared: Settings, position: int) -> Driver:
        name = f"{rank_name(shared.replica, position)}-{shared.life}.log"
        settings = replace(
            shared, position=position, journal=shared.journal and top_folder(shared.journal) / name
        )
        worker = LoopWorker(self._loop, settings, self._ended)
        self._workers.append(worker)
        injector = PlaceholderInjector(self._dry_run, (shared.replica, position))
        injector.parent = self._node
        # The clock belongs to the loop, which other ranks share, and a slow disk would stop that loop.
        left_out = (*CLOCK_KINDS, "disk_slow")
        injector.faults = {index: f for index, f in injector.faults.items() if f.kind not in left_out}
        injector.watch_disk()
        is_hit = any(
            injector.begins_here(index) or f.kind in MESSAGE_KINDS for index, f in injector.faults.items()
        )
        driver = (StrikingDriver if is_hit else Driver)(
            settings, worker.shard, worker=worker, loop=self._loop
        )
        if isinstance(driver, StrikingDriver):
            injector.driver = driver
            driver.arm(injector)
        if settings.positions:
            driver.rank.member.hear_only(self._dry_run.seating(shared.config.fan_out).family(position))
        if self._meter is not None:
            self._meter.follow(driver)
        return driver

    def run(self, pipe: Connection) -> None:
        """Follow the script's messages from ``pipe`` until all ranks have finished."""
        self._loop.watch(pipe.fileno(), READ, lambda mask: self._receive(pipe))
        for driver in self._drivers:
            driver.store.open(0)
        self._loop.run()
        if self._meter is not None:
            self._meter.close()

    def _receive(self, pipe: Connection) -> None:
        try:
            message = pipe.recv()
        except EOFError:
            os._exit(AGAIN)
        for driver, worker in zip(self._drivers, self._workers, strict=True):
            if isinstance(message, Pause):
                driver.handle(message)
            else:
                worker.passes.append(message)
                worker.work()

    def _ended(self) -> None:
        self._running -= 1
        if not self._running:
            self._drain(self._loop.now() + FINISH_S / 2)

    def _drain(self, latest: float) -> None:
        delays = any(isinstance(driver, StrikingDriver) and driver.delays for driver in self._drivers)
        if self._loop.now() > latest or (not delays and all(each.links.drained for each in self._drivers)):
            self._loop.stop()
        else:
            self._loop.after(POLL_S, lambda: self._drain(latest))


def _announce_model(journal: EventJournal) -> None:
    """Tell the checker, once the rank has registered, that it can compute the states of this life's
    placeholder ranks. Those of earlier releases trained another model."""
    log_initial_state = journal.initial

    def initial() -> None:
        journal._write("placeholder")
        log_initial_state()

    vars(journal)["initial"] = initial


def main() -> None:
    """Run the placeholder ranks that the parent describes on standard input, until the job is over."""
    raise_file_limit()
    # Otherwise each message would preempt its sender, and the ranks' data would leave the processor's cache.
    with contextlib.suppress(OSError):  # a sandbox may refuse it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    vars(connection)["BUFFER"] = 512  # it grows when it must
    # The kernel sends probes in bursts. Those of half a million sockets overflow its queue, and it then
    # closes healthy connections. The ranks with the script still notice a host that vanishes.
    connection.KEEPALIVE[socket.TCP_KEEPIDLE] = LONGEST_KEEPALIVE_S
    vars(os)["fsync"] = lambda descriptor: None  # each would block all ranks, and no fault cuts the power
    for module, name in ((process, "own_address"), (clock_names, "clock_name")):  # the same for all ranks
        vars(module)[name] = cache(vars(module)[name])
    pipe = Connection(0)
    dry_run, settings, positions, node = pipe.recv()
    host = PlaceholderHost(dry_run, settings, positions, node)
    gc.freeze()  # the modules and drivers stay to the end
    gc.set_threshold(UNCOLLECTED_OBJECTS * len(positions), 50, 100)
    gc.enable()
    host.run(pipe)
    os._exit(0)
