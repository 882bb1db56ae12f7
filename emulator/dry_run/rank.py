"""The start-up hook (``ftruntime.launch.hook``) that installs mock GPUs in ranks and their subprocesses.

A child process imports this module while it is still importing torch, perhaps on behalf of the ``Trainer``.
So the runtime's modules that need torch are imported late.
"""

import atexit
import contextlib
import os
import pickle
import signal
import sys
import time
from collections.abc import Callable
from functools import cache, partial, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import psutil
import torch
import xxhash
from torch.optim.optimizer import register_optimizer_step_post_hook

from faultinject.live.effects import at_start
from ftruntime.observe import echo
from ftruntime.system.after_import import when_imported

from ..gpu import install, installed
from ..gpu.compilers import note_uncompiled
from ..gpu.cuda_module import replace
from ..gpu.installation import install_process_groups
from ..gpu.machine import Machine
from ..gpu.models import VISIBLE_DEVICES
from ..gpu.own_errors import own_error
from . import user_tests
from ._host_meter import HostMeter
from ._saves import SkippedSaves, confine_trainer
from ._sparse_saves import save_sparsely
from ._start_phase import own_phase
from .deepspeed_adam import adapt_deepspeed
from .hugging_face import adapt_hugging_face
from .hugging_face_peaks import TrainerPeaks
from .loop_end import loop_end
from .program import is_python
from .report import (
    Blame,
    Finding,
    GpuUse,
    RankFailure,
    Substitute,
    Unfold,
    Usage,
    note_optimizer,
    own_host,
    own_rank,
    rank_name,
    report,
)
from .scratch.folder import current
from .scratch.hooks import adapt_libraries
from .settings import SCRATCH, SETTINGS_VARIABLE, DryRunSettings
from .step_time import save_recordings

_peaks_of = cache(TrainerPeaks)
_host_of = cache(HostMeter)


def prepare() -> None:
    """Install mock GPUs in this process, and adapt the ``Trainer`` to them once it is imported."""
    if installed() is not None:  # by the parent of all nodes (``_preloading.py``)
        return
    visible = os.environ.get(VISIBLE_DEVICES)
    machine = _install(_settings())
    if visible is not None:  # the program has chosen them for this child
        os.environ[VISIBLE_DEVICES] = visible
    when_imported("ftruntime.train.job", partial(_adapt_trainer, machine))


def enter(is_fork: bool) -> None:
    """Set up reporting in a new process on mock GPUs. ``is_fork`` is true for a rank that the launcher
    forked, which also gets fault injection, and false for a subprocess of the user's program."""
    dry_run = _settings()
    machine = installed()
    assert machine is not None
    if scratch := current():
        machine.compile_folder = Path(scratch.temporary)
    if not dry_run.on_cpu:
        atexit.register(_report_usage, dry_run, machine)
    if not is_fork:
        sys.excepthook = partial(_report_error, dry_run, sys.excepthook)
        return
    if dry_run.replicas:
        own_phase.follow(dry_run.folder, int(os.environ["FTHSDP_REPLICA"]), int(os.environ["RANK"]))
    if dry_run.faults:
        from .striking import injector_of

        injector = injector_of(dry_run, (int(os.environ["FTHSDP_REPLICA"]), int(os.environ["RANK"])))
        at_start(injector)
        injector.follow_job_faults()
        injector.watch_disk()
    if not is_python(dry_run.command):
        assert scratch is not None
        _become(scratch.relocated(dry_run.command))
    if machine.user_pid:  # a library that was imported early has used CUDA
        machine.user_pid = os.getpid()
    torch.set_num_threads(1)  # renews the pool after the fork, before the threads of autograd race to do it
    stdout: Any = sys.stdout
    stdout.reconfigure(line_buffering=True, write_through=False)


class _PrivateUnpickler(pickle.Unpickler):
    """Unpickles objects whose classes this process has imported under private names (``launch.hook``)."""

    def find_class(self, module: str, name: str) -> Any:
        return getattr(__import__(module, fromlist=[name]), name)


def _settings() -> DryRunSettings:
    with open(os.environ[SETTINGS_VARIABLE], "rb") as file:
        dry_run: DryRunSettings = _PrivateUnpickler(file).load()
    return dry_run


def _report_error(dry_run: DryRunSettings, print_error: Callable[..., object], *raised: Any) -> None:
    report(dry_run.folder, RankFailure(own_rank(), f"{raised[0].__name__}: {raised[1]}"))
    print_error(*raised)


def _install(dry_run: DryRunSettings) -> Machine:
    torch.set_num_threads(1)  # OpenMP does not survive a fork
    machine = (
        install_process_groups(dry_run.gpus, dry_run.compute_bytes)
        if dry_run.on_cpu
        else install(
            dry_run.gpus,
            memory_bytes=dry_run.memory_bytes,
            compute_bytes=dry_run.compute_bytes,
            order_seed=dry_run.order_seed,
            eager=dry_run.eager,
            expert_skew=dry_run.expert_skew,
        )
    )

    def ignores(text: str) -> bool:
        if ignored := next((part for part in dry_run.ignored_races if part in text), None):
            machine.substitute("race check", f"races that mention {ignored} were ignored")
        return bool(ignored)

    def found(text: str) -> None:
        echo(f"{rank_name(own_rank())}: {text}")
        report(dry_run.folder, Finding(own_rank(), text))

    def unfold(ranks: list[int]) -> None:
        echo(f"{rank_name(own_rank())} stops: a send, recv, broadcast or scatter needs a folded rank")
        report(dry_run.folder, Unfold(ranks))
        os._exit(import_module("ftruntime.driver.process").FOR_GOOD)

    last_step = 0

    def stepped(steps: int) -> None:
        nonlocal last_step
        if steps != last_step:  # Several optimizers may step in one iteration.
            machine.end_step()
            _host_of(machine).end_step()
        last_step = steps
        note_optimizer(dry_run.folder, has_stepped=True)
        if dry_run.steps and steps >= dry_run.steps:
            machine.substitute("the rest of the training", f"not run after step {dry_run.steps}")
            if not (peaks.due or dry_run.replicas):
                _save_recording(dry_run, machine)
            peaks.due = True
            loop_end.stepped(steps - dry_run.steps)

    def timed_out(seconds: float) -> None:
        _report_usage(dry_run, machine, TimeoutError(f"the dry run has stopped it after {seconds:.0f} s"))
        os._exit(1)

    peaks = _peaks_of(machine)
    loop_end.on_timeout = timed_out
    if not dry_run.on_cpu:
        _watch_optimizers(dry_run, machine)
    if dry_run.steps:
        when_imported("transformers.trainer", peaks.adapt)
    machine.memory_errors = dry_run.memory_errors
    _keep_errors_of_spawn()
    adapt_libraries()
    save_sparsely(dry_run.compute_bytes)
    SkippedSaves(machine)
    adapt_deepspeed(machine)
    adapt_hugging_face(machine)
    user_tests.watch(machine)
    machine.recorder.on_step = stepped
    machine.recorder.on_full = partial(_save_recording, dry_run, machine)
    machine.ignores, machine.on_finding = ignores, found
    machine.on_folded_peer = unfold
    machine.on_substitute = lambda part, instead: report(dry_run.folder, Substitute(part, instead))
    return machine


def _watch_optimizers(dry_run: DryRunSettings, machine: Machine) -> None:
    """Note whether the program makes an optimizer. On a GPU, only a step after the model has run counts as
    one, since loading a checkpoint may step an optimizer too."""
    add_group = torch.optim.Optimizer.add_param_group

    @wraps(add_group)
    def add_noted(*args: Any, **kwargs: Any) -> None:
        if not user_tests.is_testing():  # a test need not train
            note_optimizer(dry_run.folder, has_stepped=False)
        add_group(*args, **kwargs)

    def stepped(*arguments: object) -> None:
        if not (machine.computed or machine.skipped):  # a step on the CPU may yet initialize CUDA
            note_optimizer(dry_run.folder, has_stepped=True)

    replace(torch.optim.Optimizer, add_param_group=add_noted)
    disable: Any = torch.compiler.disable
    register_optimizer_step_post_hook(disable(stepped))


def _keep_errors_of_spawn() -> None:
    """Let a rank of ``mp.spawn`` see at its exit which error has ended it, as an interpreter's does."""
    spawn: Any = sys.modules["torch.multiprocessing.spawn"]
    run = spawn._wrap

    @wraps(run)
    def run_rank(*args: Any) -> None:
        try:
            run(*args)
        except SystemExit as request:
            sys.last_value = request if request.code else None
            raise

    replace(spawn, _wrap=run_rank)


def _adapt_trainer(machine: Machine) -> None:
    from ftruntime.driver.device import rank_state
    from ftruntime.train.feeds import _sampler_shares
    from ftruntime.train.job import Job
    from ftruntime.train.model import shards

    from ._without_values import spare_unmeasured
    from .execution import DryRunExecution

    DryRunExecution.dry_run = dry_run = _settings()
    DryRunExecution.machine = machine
    if dry_run.folded:
        instead = "one share stood for all of the data; --unfold a rank that has another"
        vars(_sampler_shares)["note_single_share"] = partial(machine.substitute, "sampler shares", instead)
    DryRunExecution.scratch = scratch = dry_run.folder.absolute() / SCRATCH
    Job.execution = DryRunExecution
    spare_unmeasured(machine)
    # The checker recomputes only the placeholder ranks' hashes, and BLAKE2b is slow for a real model's shard.
    vars(rank_state)["AUDIT_HASH"] = xxhash.xxh3_64
    vars(shards)["gathered"] = DryRunExecution.gather_shares  # a ``Job`` asks before it has an execution
    if dry_run.replicas:
        import_module("._job_facts", __package__).watch_pauses(dry_run, machine)
    confine_trainer((dry_run.folder if dry_run.replicas else scratch) / "checkpoints")
    if dry_run.replicas:  # here, so that the ranks of a warm process share it
        with contextlib.suppress(ImportError):  # they then use another all-reduce
            import_module(".mock_ftar", __package__).import_transport()


def _become(command: list[str]) -> None:
    """Replace this process by a launcher or a shell script, whose children inherit the mock."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and a shell's pipes need it
    if not os.path.isfile(command[0]):
        os.execvp(command[0], command)
    with contextlib.suppress(OSError):  # it may lack the permission, or a first line that names its shell
        os.execv(command[0], command)
    os.execvp("bash", ["bash", *command])


def _report_usage(dry_run: DryRunSettings, machine: Machine, error: BaseException | None = None) -> None:
    used = [(device, found) for device, found in enumerate(machine.allocators) if found.peak_bytes]
    fullest = max(machine.allocators, key=lambda allocator: allocator.peak_bytes)
    peaks = _peaks_of(machine)
    error = error or getattr(sys, "last_value", None)
    mock_error = own_error(machine, error)
    blame = None if error is None or dry_run.replicas else loop_end.blame(error, bool(mock_error))
    is_late = loop_end.has_left and blame in (Blame.SHORT_RUN, Blame.OTHER_RANK)
    refused_bytes = max(allocator.refused_bytes for allocator in machine.allocators)
    machine.end_part(is_usual=error is None)
    usage = Usage(
        rank=own_rank(),
        peak_bytes=fullest.peak_bytes,
        capacity_bytes=machine.model.memory_bytes,
        computed=machine.computed,
        skipped=machine.skipped,
        reserved_bytes={machine.gpu_name(device): found.peak_reserved_bytes for device, found in used},
        peak_by_purpose=fullest.peak_by_purpose(),
        communicators=len(machine.communicators),
        refused_bytes=refused_bytes if error is None or _follows_out_of_memory(error) else 0,
        memory_errors=max(allocator.failures for allocator in machine.allocators),
        retries=fullest.retries,
        unlimited=dry_run.memory_errors is not None,
        steps=machine.trend.steps,
        covered=_covered(dry_run, peaks, is_whole=error is None and not loop_end.has_failed),
        last_step=loop_end.last_step,
        growth_bytes=machine.trend.growth_bytes,
        shapes_differ=machine.trend.shapes_differ and not peaks.ran_longest,
        crashed=error is not None,
        blame=blame,
        late_error=f"{type(error).__name__}: {error}" if is_late else "",
        mock_error=mock_error,
        gpus=[_gpu_use(machine, device) for device, _ in used],
        host=_host_of(machine).use(),
        disturbed_steps=machine.recorder.dropped_steps,
        usual_bytes=machine.usual_peak_bytes,
    )
    if os.path.isdir(dry_run.folder):
        note_uncompiled(machine)
        report(dry_run.folder, usage)
        _save_recording(dry_run, machine)


def _covered(dry_run: DryRunSettings, peaks: TrainerPeaks, is_whole: bool) -> str:
    if not (peaks.due or loop_end.has_left):
        return ""
    ran, missed = [f"the first {dry_run.steps} steps", *peaks.covered], [*peaks.missed]
    (ran if is_whole else missed).append("the code after the loop")
    return f"this covers {', '.join(ran)}, but not {' or '.join(missed)}"


def _gpu_use(machine: Machine, device: int) -> GpuUse:
    allocator, growth = machine.allocators[device], machine.growth[device]
    # A line with a cause comes first, since a later line may reserve more on the rank's own GPU.
    place, cause = max(growth, key=lambda line: (bool(line[1]), growth[line]))
    has_variables = "RANK" in os.environ or "LOCAL_RANK" in os.environ  # mp.spawn sets neither
    return GpuUse(
        rank=own_rank() if has_variables else str(machine.world_rank),
        local_rank=int(os.getenv("LOCAL_RANK") or machine.world_rank),
        host=own_host(),
        gpu=machine.visible()[device],
        peak_bytes=allocator.peak_bytes,
        reserved_bytes=allocator.peak_reserved_bytes,
        kept_bytes=allocator.kept_bytes,
        place=place,
        cause=cause,
        began_s=psutil.Process().create_time(),
        ended_s=time.time(),
    )


def _follows_out_of_memory(error: BaseException | None) -> bool:
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__ or error.__context__
    return any(isinstance(each, torch.OutOfMemoryError) for each in chain)


def _save_recording(dry_run: DryRunSettings, machine: Machine) -> None:
    job = "/".join(
        os.getenv(name, "") for name in ("FTHSDP_LIFE", "FTHSDP_REPLICA", "WORLD_SIZE", "MASTER_PORT")
    )
    recording = machine.recorder.take(job, int(os.getenv("RANK", "0")))
    if recording.steps and os.path.isdir(dry_run.folder):
        save_recordings(dry_run.folder, [recording])
