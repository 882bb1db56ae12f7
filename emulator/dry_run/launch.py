"""Starts the processes of a dry run: as torchrun would, or as ``fthsdp launch`` does."""

import contextlib
import dataclasses
import os
import secrets
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from faultinject import kind_of
from ftruntime.launch.command import run_job, run_node
from ftruntime.launch.job import Options
from ftruntime.launch.ranks.meeting import MeetingPoint
from ftruntime.launch.ranks.processes import Process, kill_all, watch
from ftruntime.launch.ranks.warm_ranks import WarmRanks
from ftruntime.observe import echo
from ftruntime.stores.query import CONNECT
from ftruntime.system.native import NoCompiler
from ftruntime.wire import Endpoint, Loop

from ..gpu.exchange import REAL_RANKS
from ..gpu.timing.recording import MAX_STEPS
from ._attempts import Attempts
from ._orphans import child_pids, reap_orphans
from ._preloading import preload
from ._sandbox import Sandbox
from .children import Children
from .faults import struck_file
from .hosts import check_machine
from .memory_fit import is_failure_of_short_run, leaks, usages_in, without_growth, without_limit
from .origin import ForkedOrigin
from .placeholder_ranks import ignore_connections
from .report import Finding, RankFailure, Stopped, own_rank, read_reports, report, take_reports
from .scheduler import POLL_S, Main, keep_job, run_in_fork
from .settings import DryRunSettings
from .step_time import save_recordings, take_recordings

LOOPBACK = "127.0.0.1"
INTERRUPT_S = 5.0
REAP_S = 1.0
CONFIRMING_STEPS = 36  # growth that stops within two thirds of them is no leak (``gpu/trend.py``)
GRACE_S = 1.0  # after a rank has failed, for the one that caused it to say why
# Left in a shell, these would make the dry run's ranks join a real job.
JOB_VARIABLES = "REPLICA REPLICAS STORE TOKEN JOURNALS CHECKPOINTS BEGIN_WITH INTERFACE EMULATE".split()


class Launch(Attempts):
    """Runs a script on mock GPUs, with all of its processes on this machine."""

    def run(self) -> int:
        """Run the program, and again if its memory or step time is still unknown. Return the exit status.
        Raises ConfigError or BuildError."""
        for name in JOB_VARIABLES:
            os.environ.pop(f"FTHSDP_{name}", None)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        with contextlib.closing(self._set_up_children()) as self._children:
            self._children.sandbox.make(self.dry_run.folder, self.dry_run.command)
            status = super().run()
            if status and not is_failure_of_short_run(read_reports(self.dry_run.folder)):
                self._measure_need()
                return status
            self._confirm_growth()
            self._add_healthy_steps()
        return 0

    def _attempt(self, dry_run: DryRunSettings) -> int:
        self._children.describe(dry_run)
        if dry_run.replicas:
            return _run_replicas(dry_run, self._children.sandbox)
        return _forking_ranks(dry_run, self._children.sandbox, partial(_run_once, dry_run))

    def _prepare(self, new: DryRunSettings) -> DryRunSettings:
        check_machine(new.shape, new.processes, new.nodes)
        return new

    def _measure_need(self) -> None:
        """If the program has run out of memory, run it once more without the limit."""
        failed = self.dry_run
        if (again := without_limit(failed, read_reports(failed.folder))) is None:
            return
        echo("dry run: out of memory; running again without the limit, to measure what the program needs")
        take_recordings(failed.folder)
        with self._aside(dataclasses.replace(again, nodes=0, has_nodes=False)) as (_, folder):
            save_recordings(failed.folder, take_recordings(folder))
            for each in read_reports(folder):
                report(failed.folder, each)

    def _confirm_growth(self) -> None:
        """If growing memory would end the job, see whether it goes on growing. A script may keep only the
        tensors of its last ten steps."""
        done, reports = self.dry_run, read_reports(self.dry_run.folder)
        full_at = min((leak.step for leak in leaks(done, reports)), default=0)
        steps = min(CONFIRMING_STEPS, full_at - 1)
        if steps <= (done.steps or steps):
            return
        echo(f"dry run: memory grows; running again for {steps} steps, to see whether that goes on")
        with self._aside(_without_faults(done, steps)) as (status, folder):
            longer = usages_in(read_reports(folder))
        if status == 0 or is_failure_of_short_run(longer):
            for each in (*map(without_growth, take_reports(done.folder)), *longer):
                report(done.folder, each)

    def _add_healthy_steps(self) -> None:
        """If faults or pauses have left too few steps for a prediction, run once more without them."""
        done = self.dry_run
        save_recordings(done.folder, recordings := take_recordings(done.folder))
        is_disturbed = any(usage.disturbed_steps for usage in usages_in(read_reports(done.folder)))
        if recordings or done.on_cpu or not (done.faults or is_disturbed):
            return
        echo("dry run: too few steps had all replicas; running again without faults, to predict the step")
        healthy = dataclasses.replace(_without_faults(done, MAX_STEPS), times_steps=True)
        with self._aside(healthy) as (_, folder):
            save_recordings(done.folder, take_recordings(folder))

    @contextlib.contextmanager
    def _aside(self, again: DryRunSettings) -> Iterator[tuple[int, Path]]:
        """Run the script in a new folder, where it finds nothing to resume. Yield the status and folder."""
        with tempfile.TemporaryDirectory(prefix="fthsdp-again-", ignore_cleanup_errors=True) as name:
            folder = Path(name)
            self._children.sandbox.make(folder, again.command)
            status = self._attempt(dataclasses.replace(again, folder=folder, started_s=time.monotonic()))
            yield status, folder

    def _set_up_children(self) -> Children:
        try:
            return Children()
        except NoCompiler as error:
            if not self.dry_run.replicas:  # memory and time are all that such a run tells
                raise
            echo(f"dry run: there are no mock GPUs, so the script runs on CPU tensors: {error}")
            self.dry_run = dataclasses.replace(self.dry_run, on_cpu=True)
            return Children(has_gpus=False)


def _without_faults(dry_run: DryRunSettings, steps: int) -> DryRunSettings:
    """Return the settings of a run of ``steps`` that starts only the ranks with the script."""
    return dataclasses.replace(dry_run, faults=(), drawn=0, nodes=0, has_nodes=False, steps=steps)


def rank_variables(dry_run: DryRunSettings, index: int) -> dict[str, str]:
    """Return the variables that process ``index`` of a replica would have if all ranks were started."""
    rank, on_host = dry_run.real_ranks[index], dry_run.ranks_on_host
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(dry_run.ranks),
        "LOCAL_RANK": str(rank % on_host),
        "LOCAL_WORLD_SIZE": str(on_host),
        "GROUP_RANK": str(rank // on_host),
        REAL_RANKS: ",".join(map(str, dry_run.real_ranks)) if dry_run.folded else "",
    }


def _adapt(dry_run: DryRunSettings, environment: dict[str, str]) -> dict[str, str]:
    """Return a rank's environment, and report a restart that no injected fault explains."""
    if not dry_run.replicas:
        return environment
    folder, replica, faults = dry_run.folder, int(environment["FTHSDP_REPLICA"]), range(len(dry_run.faults))
    # A fault of the whole job excuses any number of restarts.
    if environment["RANK"] == "0" and not any(struck_file(folder, index).exists() for index in faults):
        if int(environment["FTHSDP_LIFE"]) > sum(struck_file(folder, at, replica).exists() for at in faults):
            text = f"its replica restarted without a fault; see {folder / 'errors'}"
            report(folder, Finding(f"{replica}/0", text))
    return environment | rank_variables(dry_run, int(environment["RANK"]))


def _forking_ranks(
    dry_run: DryRunSettings, sandbox: Sandbox, main: Main, inherited: Mapping[str, str] = {}
) -> int:
    """Call ``main``, whose ranks then come from this process, which has imported torch."""
    on_error = partial(report_failure, dry_run.folder)
    with contextlib.closing(ForkedOrigin(partial(_adapt, dry_run), on_error, inherited, sandbox)):
        return main()


def report_failure(folder: Path, text: str) -> None:
    """Report the uncaught exception of the calling rank."""
    report(folder, RankFailure(own_rank(), text))


def _run_replicas(dry_run: DryRunSettings, sandbox: Sandbox) -> int:
    """Run a fault-tolerant job under the real launcher."""
    options = Options(
        command=dry_run.command,
        replicas=dry_run.replicas,
        ranks=len(dry_run.real_ranks),
        folder=dry_run.folder,
        history=True,
        rest=0.1,
        tries=1 + sum(1 + (kind_of(fault) in ("hang_at_start", "other_program")) for fault in dry_run.faults),
    )
    if dry_run.nodes:
        # The mock cannot be uninstalled, and a further attempt needs it with other settings.
        note_stop = partial(report, dry_run.folder, Stopped())
        return run_in_fork(partial(_run_on_nodes, dry_run, sandbox, options), note_stop)
    return keep_job(dry_run, partial(_forking_ranks, dry_run, sandbox, partial(run_job, options)))


def _run_on_nodes(dry_run: DryRunSettings, sandbox: Sandbox, options: Options) -> int:
    """Run the job as ``fthsdp launch`` and a ``fthsdp node`` for each node would, all on this machine."""
    token = os.environ["FTHSDP_TOKEN"] = secrets.token_hex(16)

    def node(number: int) -> int:
        while not (dry_run.folder / CONNECT).exists():  # the launcher listens by then
            time.sleep(POLL_S)
        ignore_connections()
        return run_node(
            Endpoint(LOOPBACK, port), token, options.job, "", dry_run.command, host=f"node-{number}"
        )

    def nodes() -> list[Main]:
        preloaded = preload(dry_run.command)
        mains = (partial(node, number) for number in range(dry_run.nodes))
        return [partial(_forking_ranks, dry_run, sandbox, main, preloaded) for main in mains]

    with socket.socket() as for_nodes, socket.socket() as for_store:
        for reserved in (for_nodes, for_store):  # so that they stay free while a killed job is away
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind((LOOPBACK, 0))
        port = for_nodes.getsockname()[1]
        options = dataclasses.replace(
            options,
            command=(),
            ranks_per_node=dry_run.processes // dry_run.nodes,
            interface=LOOPBACK,
            port=port,
            store_port=for_store.getsockname()[1],
        )
        return keep_job(dry_run, partial(run_job, options), nodes)


def _run_once(dry_run: DryRunSettings) -> int:
    """Run a job without fault tolerance, as torchrun would: the first failure ends all ranks.

    A job of a single rank gets none of torchrun's variables.
    """
    loop = Loop()
    processes = dict[int, Process]()
    warm = WarmRanks(loop, dry_run.command)
    meeting = MeetingPoint(loop, LOOPBACK)
    torchrun_variables = {
        "MASTER_ADDR": LOOPBACK,
        "MASTER_PORT": str(meeting.endpoint.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RESTART_COUNT": "0",
    }

    def exited(rank: int) -> None:
        if status := processes[rank].poll():
            report(dry_run.folder, RankFailure(str(rank), f"exit status {status}"))
            loop.after(GRACE_S, loop.stop)
        if all(process.poll() is not None for process in processes.values()):
            loop.stop()

    def start() -> None:
        for index, rank in enumerate(dry_run.real_ranks):
            own = torchrun_variables | rank_variables(dry_run, index) if dry_run.ranks > 1 else {}
            processes[rank] = warm.start(list(dry_run.command), {**os.environ, **own}, stderr)
            watch(loop, processes[rank], partial(exited, rank))
        reap(child_pids())  # the ranks, and the processes that have forked them

    def reap(own: set[int]) -> None:
        reap_orphans(own)
        loop.after(REAP_S, partial(reap, own))

    try:
        with open(2, "wb", closefd=False) as stderr:
            warm.prepare(dict(os.environ), 1, start)
            loop.run()
    except KeyboardInterrupt:  # the ranks print where they were
        running = [process for process in processes.values() if process.poll() is None]
        for process in running:
            os.kill(process.pid, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in running:
                process.wait(INTERRUPT_S)
        raise
    finally:
        kill_all(processes.values())
        warm.close()
    return int(any(process.poll() for process in processes.values()))
