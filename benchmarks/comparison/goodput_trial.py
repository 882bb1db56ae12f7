"""Runs one job of ``goodput.py`` through its faults, in the present folder and in namespaces of its own."""

import contextlib
import itertools
import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

RANK = str(Path(__file__).with_name("goodput_rank.py"))
COORDINATOR = "10.77.0.1"  # the first host on the job's own bridge
RESTART_S = 5.0  # after which a scheduler starts an ended service again
NEW_HOST_S = 10.0
STUCK_S = 100.0  # after which the ranks of a larger torchft replica would time out among themselves
GIVE_UP_S = 400.0
WHOLE_STEPS = 3  # of all replicas, which end a recovery
CALM_STEPS = 40  # of a job without faults
RENDEZVOUS = f"""
import signal, torch.distributed
store = torch.distributed.TCPStore("{COORDINATOR}", 29400, is_master=True, wait_for_workers=False)
signal.pause()
"""


class Settings(NamedTuple):
    system: str
    replicas: int
    timeout_s: float = 0.0
    quorum_retries: int = 0
    python: str = sys.executable
    faults: tuple[str, ...] = ()
    step_s: float = 1.0
    save_every: int = 10
    hosts: int = 3


class Commit(NamedTuple):
    at_s: float
    step: int
    share: float  # of the replicas
    is_whole: bool = False  # whether they have trained the samples of the others too


def lost_s(commits: list[Commit], step_s: float) -> float:
    """Return the time between the first commit and the last, less the training that remains of it."""
    shares = {one.step: 1 if one.is_whole else one.share for one in commits if one.step > commits[0].step}
    return commits[-1].at_s - commits[0].at_s - step_s * sum(shares.values())


def recorded(name: str) -> list[Any]:
    with open(f"{name}.jsonl", "a+") as file:
        file.seek(0)
        return [json.loads(line) for line in file if line.endswith("\n")]


def shell(*lines: str) -> None:
    subprocess.run(" && ".join(lines), shell=True, check=True)


class Host:
    """A network namespace on the job's bridge, in which one service is kept running."""

    def __init__(self, number: int, command: list[str], delay_s: float = 0.0) -> None:
        self.address = f"10.77.0.{number}"
        self.command = command
        self._cable = f"cable{number}"
        keep = f"hostname {self.address} && ip link set lo up && echo && exec sleep infinity"
        self._keeper = subprocess.Popen(["unshare", "-nu", "sh", "-c", keep], stdout=subprocess.PIPE)
        assert self._keeper.stdout is not None and self._keeper.stdout.readline()
        self._inside = f"nsenter -t {self._keeper.pid} -n -u"
        shell(
            f"ip link add {self._cable} master switch up type veth peer name eth0 netns {self._keeper.pid}",
            f"{self._inside} ip address add {self.address}/24 dev eth0",
            f"{self._inside} ip link set eth0 up",
        )
        self._service: subprocess.Popen[bytes] | None = None
        self._start_s = time.monotonic() + delay_s

    def supervise(self) -> None:
        if self._service is None and time.monotonic() >= self._start_s:
            with open(f"{self.address}.log", "a") as log:
                self._service = subprocess.Popen(self._inside.split() + self.command, stdout=log, stderr=log)
        elif self._service is not None and self._service.poll() is not None:
            self.kill_processes()
            self._service, self._start_s = None, time.monotonic() + RESTART_S

    def kill_processes(self) -> None:
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_here = (process / "ns/net").samefile(f"/proc/{self._keeper.pid}/ns/net")
                if is_here and int(process.name) != self._keeper.pid:
                    os.kill(int(process.name), signal.SIGKILL)

    def lose(self) -> None:
        shell(f"ip link set {self._cable} down")  # first, so that no peer gets a reset
        self.kill_processes()
        self._service, self._start_s = None, float("inf")


def services(settings: Settings) -> list[list[str]]:
    """Return the command of each host. The first one coordinates the job."""
    hosts, python = settings.hosts, settings.python
    if settings.system == "fthsdp":
        shape = f"--replicas {settings.replicas} --ranks {hosts // settings.replicas} --ranks-per-node 1"
        launcher = [python, *f"-m fthsdp launch {shape} --interface eth0".split()]
        node = [python, *f"-m fthsdp node {COORDINATOR}:29650 --".split(), RANK]
        return [launcher, *[node] * (hosts + 1)]
    torchrun = [python, *"-m torch.distributed.run --nproc-per-node 1 --max-restarts 100".split()]
    if settings.system == "torchrun":
        rendezvous = f"--nnodes {hosts} --rdzv-backend c10d --rdzv-endpoint {COORDINATOR}:29400 --rdzv-id job"
        agent = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", *torchrun, *rendezvous.split(), RANK]
        return [[python, "-c", RENDEZVOUS], *[agent] * hosts]
    quorum = f"--bind {COORDINATOR}:29510 --min_replicas 1 --quorum_tick_ms 100 --join_timeout_ms 10000"
    lighthouse = [str(Path(python).with_name("torchft_lighthouse")), *quorum.split()]
    agent = [f"TORCHFT_LIGHTHOUSE=http://{COORDINATOR}:29510", *torchrun, "--standalone", RANK]
    return [lighthouse, *(["env", f"REPLICA_GROUP_ID={number}", *agent] for number in range(hosts))]


class Job:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._hosts = [Host(number, command) for number, command in enumerate(services(settings), 1)]
        self._kills: dict[int, float] = {}  # when stuck ranks are ended

    def _await(self, what: str, is_reached: Callable[[list[Commit]], bool]) -> list[Commit]:
        deadline_s = time.monotonic() + GIVE_UP_S
        while time.monotonic() < deadline_s:
            for host in self._hosts:
                host.supervise()
            for pid in [pid for pid, due_s in self._kills.items() if time.monotonic() >= due_s]:
                del self._kills[pid]
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            commits = [Commit(*fields) for fields in recorded("commits")]
            if commits and is_reached(commits):
                return commits
            time.sleep(self._settings.step_s / 5)
        sys.exit(f"{what} has not come within {GIVE_UP_S:g} s; see the logs in {Path.cwd()}")

    def _strike(self, fault: str, place: int) -> None:
        pid, address = {found: rest for found, *rest in recorded("ranks")}[place]
        if fault == "coordinator":
            self._hosts[0].kill_processes()
        elif fault == "host":
            host = next(host for host in self._hosts if host.address == address)
            host.lose()
            self._hosts.append(Host(len(self._hosts) + 1, host.command, NEW_HOST_S))
        elif fault == "hang":
            Path(f"hang-{pid}").touch()
        else:
            os.kill(pid, signal.SIGSTOP if fault == "freeze" else signal.SIGKILL)
        if fault in ("hang", "freeze") and self._settings.system == "torchft":
            self._kills[pid] = time.monotonic() + STUCK_S

    def train_calmly(self) -> None:
        self._await("the last step", lambda commits: sum(one.share == 1 for one in commits) >= CALM_STEPS)

    def suffer(self, fault: str, place: int) -> list[Commit]:
        """Inject a fault midway between two saves. Return the commits from the one before it to the end of
        the recovery, when all replicas train steps that are new."""
        every = self._settings.save_every

        def is_whole(commits: list[Commit], past: int) -> bool:
            return all(commit.share == 1 and commit.step > past for commit in commits[-WHOLE_STEPS:])

        before = self._await(
            "a step of all replicas",
            lambda commits: is_whole(commits, every) and commits[-1].step % every == every // 2,
        )
        time.sleep(self._settings.step_s / 4)
        self._strike(fault, place)
        after = self._await(f"the recovery ({fault})", lambda commits: is_whole(commits, before[-1].step))
        return after[len(before) - 1 :]


def main() -> None:
    assert os.getppid() == 1, "goodput.py starts this in new namespaces"
    settings = Settings(**json.loads(Path("settings.json").read_text()))
    shell("ip link add switch up type bridge")
    os.environ.update(GLOO_SOCKET_IFNAME="eth0", OMP_NUM_THREADS="1", FTHSDP_TOKEN=secrets.token_hex())
    os.environ["WANDB_ERROR_REPORTING"] = "false"
    job = Job(settings)
    if not settings.faults:
        job.train_calmly()
    recoveries = {fault: job.suffer(fault, int(sys.argv[1]) % settings.hosts) for fault in settings.faults}
    pairs = itertools.pairwise(Commit(*fields) for fields in recorded("commits"))
    step_s = median(after.at_s - before.at_s for before, after in pairs if after.share == 1)
    seconds = {fault: lost_s(commits, step_s) for fault, commits in recoveries.items()}
    Path("seconds.json").write_text(json.dumps({"step": step_s, **seconds}))


if __name__ == "__main__":
    main()
