"""The hosts of a simulation, and the processes of one submission of the job to its scheduler."""

import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from .history import History, Launch
from .system import processes, signals
from .system.bucket import SCHEME
from .system.disk import ROOT, Folder, disk
from .system.kernel import Host, Process, kernel
from .system.network import INTERFACE

SCRIPT: Final = "train.py"
RUN: Final = f"{ROOT}/run"
CHECKPOINTS: Final = f"{RUN}/checkpoints"
PORT: Final = 29650
NODE_RESTART_S: Final = 2.0
LATE_NODES_S: Final = 40.0  # longer than timeouts.start_grace
TORCHRUN_GRACE_S: Final = 30.0
ENVIRONMENT: Final = {
    "FTHSDP_TOKEN": "0123456789abcdef0123456789abcdef",
    "FTHSDP_PRELOAD": "off",  # a virtual process cannot fork
    "FTHSDP_COMPILE_CACHE_MB": "0",
    "FTHSDP_FTAR_LOOP": "python",  # the native one has a real thread
    "FTHSDP_FTAR_READS": "0",
    "COLUMNS": "200",
}


class Wait(NamedTuple):
    """A silent wait that a script meets before ``until_s``. That is infinite for a hang."""

    until_s: float
    has_gil: bool = False
    is_in_hook: bool = False


@dataclass(eq=False)
class Rank:
    """A process that runs the script, with what it has reported, and what faults have in store for it.

    step, step_at_s:  the newest step that it has computed, and when; at first, the job's step and its start
    error:            what its next computation raises; ``fails_perturbed`` also leaves the weights changed
    hook_error:       what its next hook raises, which changes no state
    has_met_damage:   it has needed a checkpoint that a fault has damaged
    is_replaced:      a fault has let its successor start while it still lives
    """

    process: Process
    replica: int
    position: int
    started_s: float
    step_at_s: float
    step: int = 0
    has_trained: bool = False
    steps_begun: int = 0
    has_left_loop: bool = False
    has_raised: bool = False
    has_met_damage: bool = False
    is_replaced: bool = False
    error: str = ""
    hook_error: str = ""
    fails_perturbed: bool = False
    waits: list[Wait] = field(default_factory=list)
    evaluation_s: float = 0.0
    evaluation_step: int = 0
    is_paused: bool = False


class Cluster:
    """Starts the commands of a launch, and restarts its nodes as a service manager would.

    main:    the processes whose statuses are the job's: the launcher, or else all ranks
    ranks:   all that were started for the present launch
    """

    launch: Launch

    def __init__(self, history: History, on_rank: Callable[[Rank], object]) -> None:
        self._on_rank = on_rank
        self._names_checkpoints = any(
            launch.way == "alone" or launch.experiment for launch in history.launches
        )
        self._has_bucket = history.has_bucket
        self.login = self._new_host()
        self.head = self._new_host()
        self.login.mount = self.head.mount = None  # the judge and the operator see the launcher's disk
        self.main: list[Process] = []
        self.ranks: list[Rank] = []
        self._nodes: dict[Host, Process | None] = {}
        self._pool: list[Host] = []
        self._added = 0  # hosts, in place of broken ones
        self._back_s: dict[Host, float] = {}
        self._submissions: list[int] = []  # the Slurm job of each
        processes.interpreter.on_start = self._child_started

    @property
    def folder(self) -> str:
        """The launcher's folder for the present experiment."""
        return f"{RUN}-{self.launch.experiment}" if self.launch.experiment else RUN

    def living(self, name: str = "") -> list[Process]:
        """Return the job's processes whose names begin with ``name``."""
        running = (one for one in kernel.processes.values() if one.status is None)
        return [one for one in running if one.host is not self.login and one.name.startswith(name)]

    def living_ranks(self, replica: int | None = None) -> list[Rank]:
        return [
            rank for rank in self.ranks if rank.process.status is None and replica in (None, rank.replica)
        ]

    def command(self, *words: object, host: Host | None = None, name: str = "operator") -> Process:
        """Start ``fthsdp WORDS``."""
        return self._python(host or self.head, name, ["-m", "fthsdp", *words])

    def submit(self) -> None:
        """Start the present launch, or whatever is missing of it after a fault."""
        launch = self.launch
        if launch.way == "alone":
            self._start_alone()
            return
        self.main = [self.command(*self.launch_command(), name="launcher")]
        if launch.way == "nodes" and not self._nodes:
            count = launch.replicas * launch.hosts + launch.spares + self._added
            self._pool += [self._new_host() for _ in range(count - len(self._pool))]
            self._nodes = dict.fromkeys(self._pool[:count])
            for host in self._pool[count - launch.hosts : count] if launch.elastic else ():
                self.keep_away(host, LATE_NODES_S)
            for host in self._nodes:
                self._start_node(host)

    def launch_command(self) -> list[object]:
        """Return the words after ``fthsdp`` that start the present launch."""
        launch = self.launch
        replicas = f"1:{launch.replicas}" if launch.elastic else launch.replicas
        words: list[object] = ["launch", "--replicas", replicas, "--ranks", launch.ranks, "--history"]
        words += ["--checkpoints", CHECKPOINTS] if self._names_checkpoints else []
        words += ["--checkpoints", SCHEME + CHECKPOINTS] if self._has_bucket else []
        words += ["--folder", self.folder]
        if launch.way == "nodes":
            return [*words, "--ranks-per-node", launch.ranks // launch.hosts, "--interface", INTERFACE]
        return [*words, "--", SCRIPT, launch.experiment]

    def replace_head(self) -> None:
        """Give the launcher's name to a host with an empty disk. The old one keeps its processes."""
        old, self.head = self.head, self._new_host()
        self.head.name = old.name
        old.mount, self.head.mount = self.head.mount, None
        assert old.mount is not None
        disk.put(old.mount[1], Folder())
        for path, inode in list(disk.walk(RUN)):
            if path.rpartition("/")[0] == RUN and path != CHECKPOINTS:
                disk.put(old.mount[1] + path.removeprefix(RUN), inode)
                disk.put(path, None)
        for process in self.living():
            if process.host is old and process.name:
                process.name = f"old {process.name}"

    def keep_away(self, host: Host, seconds: float) -> None:
        """Start no node on ``host`` for a while."""
        self._back_s[host] = max(self._back_s.get(host, 0.0), kernel.now + seconds)

    def add_node(self) -> None:
        if self._nodes:
            self._added += 1
            self._pool.insert(0, host := self._new_host())
            self._nodes[host] = None
            self._start_node(host)

    def release(self) -> None:
        """End the allocation, so that no node is restarted until the next submission."""
        self._nodes = {}
        self._back_s = {}

    def kill(self, doomed: Iterable[Process]) -> None:
        for process in list(doomed):
            signals.end(process)

    def _new_host(self) -> Host:
        number = len(kernel.hosts) + 1
        host = kernel.hosts[f"127.9.0.{number}"] = Host(f"host-{number}", f"127.9.0.{number}")
        if self._has_bucket:
            host.mount = RUN, f"{ROOT}/disk-{number}"
        return host

    def _python(self, host: Host, name: str, words: Sequence[object], **variables: object) -> Process:
        run = partial(processes.run_python, [sys.executable, *map(str, words)])
        process = processes.start(host, run, ENVIRONMENT | {key: str(one) for key, one in variables.items()})
        process.name = name
        return process

    def _start_node(self, host: Host) -> None:
        if host not in self._nodes or ((node := self._nodes[host]) and node.status is None):
            return
        again = partial(kernel.after, NODE_RESTART_S, partial(self._start_node, host))
        if kernel.now < self._back_s.get(host, 0.0) or not host.has_power:
            again()
            return
        launcher = self.head.name if self._has_bucket else self.head.address
        words = "node", f"{launcher}:{PORT}", "--", SCRIPT, self.launch.experiment
        node = self._nodes[host] = self.command(*words, host=host, name=f"node {host.name}")
        node.on_exit.append(again)

    def _start_alone(self) -> None:
        """Start the ranks as a Slurm job that is requeued, in which one failure ends all."""
        launch = self.launch
        job = -1 if launch.is_trial else launch.experiment
        variables = {
            "FTHSDP_CHECKPOINTS": CHECKPOINTS,
            "SLURM_JOB_ID": 100 + job,
            "SLURM_RESTART_COUNT": self._submissions.count(job),
            "WORLD_SIZE": launch.ranks,
            "LOCAL_WORLD_SIZE": launch.ranks,
            "MASTER_PORT": 20_000 + len(self._submissions),
        }
        self._submissions.append(job)
        words = SCRIPT, job
        ranks = self.main = [
            self._python(self.head, "", words, RANK=n, **variables) for n in range(launch.ranks)
        ]

        def exited(process: Process) -> None:
            if process.status:
                kernel.after(TORCHRUN_GRACE_S, partial(self.kill, ranks))

        for process in ranks:
            self._child_started(process, [SCRIPT])
            process.on_exit.append(partial(exited, process))

    def _child_started(self, process: Process, command: Sequence[str]) -> None:
        if "ftruntime.stores.serve" in command:
            process.name = "store"
        elif SCRIPT in command:
            names = b"FTHSDP_REPLICA", b"RANK", b"FTHSDP_LIFE"
            replica, position, restart = (int(process.environment.get(name, 0)) for name in names)
            process.name = f"rank {replica}/{position}.{restart}"
            self.ranks.append(Rank(process, replica, position, kernel.now, kernel.now))
            self._on_rank(self.ranks[-1])
