"""Finds out what this rank is doing: its line of Python, and from torch's flight recorder which collectives
it has begun and finished."""

import contextlib
import enum
import linecache
import os
import re
import sys
import sysconfig
import threading
import traceback
import zlib
from collections.abc import Iterable
from types import FrameType
from typing import Final

import msgspec

from ftruntime.health.gpu_health import is_driver_blocked

from .holdup import Activity, Group

LIBRARIES: Final = ("torch", "ftruntime", "fthsdp", "_fthsdp")  # these may also be installed in place
LIBRARY_FOLDERS: Final = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
COMMUNICATION: Final = (
    "torch.distributed.distributed_c10d",
    "torch.distributed._functional_collectives",
    "torch.distributed.rendezvous",
)
_JOINS: Final = (("threading", "_shutdown"), ("multiprocessing.util", "_exit_function"))
# Within ``threading._shutdown``, pools of processes first finish their tasks, and a job saves.
_LAST_TASKS: Final = (
    ("concurrent.futures.process", "_python_exit"),
    ("ftruntime.train.job", "_exiting"),
)
_DEBUGGERS: Final = ("pdb", "pdbpp", "ipdb", "IPython", "pudb")
CHECKPOINT_GROUP: Final = "fthsdp_checkpoints"  # the description of that process group
SYNCHRONIZES: Final = re.compile(r"synchronize\w*\(|\.(item|tolist)\(")
COPIES: Final = re.compile(r"\.(cpu|cuda|to|numpy)\(|\b(float|int|bool)\(")  # these wait for the device too
# The functions that dump each recorder, with their arguments. A build without NCCL lacks the second. From
# torch 2.16 on, NCCL's new groups have recorders of their own, which earlier versions cannot be asked for.
DUMPS: Final[tuple[tuple[str, dict[str, str]], ...]] = (
    ("_dump_fr_trace_json", {}),
    ("_dump_nccl_trace_json", {}),
    *(("_dump_fr_trace_json", {"backend": name}) for name in ("nccl2", "nccl2-lazy", "nccl-lazy")),
)


def frame_of(thread: int) -> FrameType | None:
    """Return the innermost frame that runs for ``thread``. On a GPU, its backward pass runs on a thread of
    torch's, which Python has not started."""
    frames = sys._current_frames()
    # With this call's own frame, the dict would be in a reference cycle. It would keep the tensors in all
    # other frames alive until the next collection, which torchtitan puts off for 50 steps.
    frames[threading.get_ident()] = sys._getframe(1)
    frame = frames.get(thread)
    if frame is None or frame.f_code.co_name != "_engine_run_backward":
        return frame
    started = {one.ident for one in threading.enumerate() if not isinstance(one, threading._DummyThread)}
    return next((frames[ident] for ident in frames.keys() - started), frame)


def place_of(frame: FrameType) -> str:
    """Describe the line of ``frame``. If it is in a library, add the script's line that led there."""

    def line(frame: FrameType) -> str:
        return f"{frame.f_code.co_name} ({os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno})"

    for caller, _ in traceback.walk_stack(frame):
        package = caller.f_globals.get("__name__", "").partition(".")[0]
        if package not in LIBRARIES and not caller.f_code.co_filename.startswith((*LIBRARY_FOLDERS, "<")):
            return line(frame) if caller is frame else f"{line(frame)} from {line(caller)}"
    return line(frame)


def debugger_prompt(frame: FrameType | None) -> str:
    """Return the script's line at which a debugger prompts in the thread of ``frame``, or ""."""
    for caller, _ in traceback.walk_stack(frame) if frame else ():
        package = caller.f_globals.get("__name__", "").partition(".")[0]
        if package in _DEBUGGERS and caller.f_code.co_name == "interaction":
            return place_of(caller).rpartition(" from ")[2]
    return ""


def lines_of(frame: FrameType) -> tuple[tuple[str, int], ...]:
    """Return the file and line of ``frame`` and of each of its callers."""
    return tuple((caller.f_code.co_filename, line) for caller, line in traceback.walk_stack(frame))


def stack_checksum(frame: FrameType) -> int:
    """Return a number for the stack of ``frame`` that is the same after a restart, and on other hosts."""
    checksum = 0
    for caller, line in traceback.walk_stack(frame):
        checksum = zlib.crc32(f"{caller.f_code.co_name}:{line}".encode(), checksum)
        if caller.f_code.co_name == "<module>":  # its callers differ between a fork and a new process
            break
    return checksum


def device_allocations(frame: FrameType) -> int:
    """Return the number of allocations on this thread's GPU so far if ``frame`` may wait for it, or else 0.

    At other lines, such as ``empty_cache()``, a thread may hang with the allocator's lock. This call would
    then wait for it with the interpreter's lock.
    """
    cuda = sys.modules.get("torch.cuda")
    if cuda is not None and (waits_for_device(frame) or COPIES.search(_source_line(frame))):
        with contextlib.suppress(RuntimeError):  # a broken GPU, or an allocator without statistics
            return int(cuda.memory_stats().get("allocation.all.allocated", 0))
    return 0


def in_model_pass(frame: FrameType) -> bool:
    modules = (caller.f_globals.get("__name__") for caller, _ in traceback.walk_stack(frame))
    return not {"torch.nn.modules.module", "torch.autograd"}.isdisjoint(modules)


def communicates(frame: FrameType) -> bool:
    """Whether a thread whose innermost frame is ``frame`` waits for other ranks.

    gloo does not record point-to-point messages, so only the source line shows a wait for one. A ``wait``
    written in Python has its own frame, so ``.wait(`` in the innermost line calls a library such as torch.
    """
    in_torch = frame.f_globals.get("__name__") in COMMUNICATION
    return in_torch or ".wait(" in _source_line(frame)


class ExitWait(enum.Enum):
    RANKS = enum.auto()  # in ``torch.distributed``
    THREADS = enum.auto()  # or processes, which are no daemons, once the script has ended


def exit_wait(frame: FrameType | None) -> tuple[ExitWait | None, bool]:
    """Return what the thread of ``frame`` waits for, and whether this function sees that call first."""
    for caller, _ in traceback.walk_stack(frame) if frame else ():
        module = caller.f_globals.get("__name__")
        place = module, caller.f_code.co_name
        if place in _LAST_TASKS:
            break
        if module in COMMUNICATION or place in _JOINS:
            return ExitWait.RANKS if module in COMMUNICATION else ExitWait.THREADS, _is_new(caller)
    return None, False


def awaits_thread(frame: FrameType) -> bool:
    """Return whether only another thread can wake the thread of ``frame``, which has waited since the last
    call. A wait with a timeout may be an upload's pause, and native code may complete a future."""
    waits = []
    for caller, _ in traceback.walk_stack(frame):
        module, name = caller.f_globals.get("__name__"), caller.f_code.co_name
        if module == "concurrent.futures._base":
            return False
        if module == "threading" and name in ("wait", "join"):
            waits.append(caller)
    return bool(waits) and waits[0].f_locals["timeout"] is None and not _is_new(waits[0])


def _is_new(frame: FrameType) -> bool:
    """The frame is marked, since a reference would keep its tensors alive and its id may be reused."""
    is_new, frame.f_trace_lines = frame.f_trace_lines, False
    return is_new


def handled_error(thread: int) -> BaseException | None:
    """Return the exception for which ``thread`` runs an ``except`` or ``finally`` block."""
    return sys._current_exceptions().get(thread)


def waits_for_device(frame: FrameType) -> bool:
    """Return whether ``frame`` synchronises with a GPU. That is also where the CPU waits for collectives."""
    return SYNCHRONIZES.search(_source_line(frame)) is not None


def _source_line(frame: FrameType) -> str:
    return linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)


class Entry(msgspec.Struct):
    """Describes a collective in torch's flight recorder. When it finishes, gloo only sets ``retired``,
    whereas NCCL first sets ``state`` to "completed"."""

    process_group: tuple[str, str]  # its name and its description
    collective_seq_id: int
    profiling_name: str
    state: str
    retired: bool
    is_p2p: bool
    time_created_ns: int
    input_sizes: list[list[int]] = []
    p2p_seq_id: int = 0

    @property
    def group(self) -> Group:
        """Its process group and back end. In one group, gloo and NCCL count their collectives separately."""
        name, description = self.process_group
        return f"{self.profiling_name.partition(':')[0]} {description}", name

    @property
    def operation(self) -> str:
        """The collective's name. For an all-reduce it includes the size, so that two can be told apart."""
        is_sized = self.profiling_name.endswith("all_reduce") and self.input_sizes and self.input_sizes[0]
        return f"{self.profiling_name} of {self.input_sizes[0]}" if is_sized else self.profiling_name


class _Dump(msgspec.Struct):
    entries: list[Entry] = []


def recorded_entries() -> list[Entry]:
    """Return this process's last collectives from the flight recorder; none without torch or if it is off."""
    library = sys.modules.get("torch._C._distributed_c10d")
    entries = []
    for name, arguments in DUMPS:
        if (dump := getattr(library, name, None)) is not None:
            # A broken GPU, or another torch, gives no evidence.
            with contextlib.suppress(RuntimeError, TypeError, msgspec.DecodeError):
                entries += msgspec.json.decode(dump(**arguments), type=_Dump).entries
    return entries


def examined(rank: Activity) -> Activity:
    """Add to ``rank`` what this process's flight recorder knows."""
    # The recorder queries events under the interpreter's lock, so a waiting rank would fall silent.
    if is_driver_blocked():
        return msgspec.structs.replace(rank, waits=True, blocked=True)
    return with_collectives(rank, recorded_entries())


def _without_parts(entries: list[Entry]) -> list[Entry]:
    """Replace each batch, as of ``batch_isend_irecv``, by one entry. NCCL records its parts, which never
    finish, and then an entry "coalesced" with the same numbers, which does but never says ``is_p2p``."""
    batches: dict[tuple[Group, int, int], list[Entry]] = {}
    for entry in entries:
        parts = batches.setdefault((entry.group, entry.collective_seq_id, entry.p2p_seq_id), [])
        if parts and entry.profiling_name.endswith(":coalesced"):
            parts[:] = [msgspec.structs.replace(entry, is_p2p=parts[-1].is_p2p)]
        else:
            parts.append(entry)
    return [entry for parts in batches.values() for entry in parts]


def with_collectives(rank: Activity, entries: Iterable[Entry]) -> Activity:
    """Add to ``rank`` how far it has got in each process group, and what it waits for."""
    # Groups without a name sum between replicas. The protocol itself finds who is missing there.
    named = _without_parts([entry for entry in entries if entry.process_group[0]])
    if not rank.waits:  # the rank that hangs may save in the background, and wait there for those it blocks
        named = [entry for entry in named if entry.process_group[1] != CHECKPOINT_GROUP]
    named.sort(key=lambda entry: entry.time_created_ns)
    unfinished = [entry for entry in named if entry.state != "completed" and not entry.retired]
    reached = {entry.group: entry.collective_seq_id for entry in named if not entry.is_p2p}
    finished = dict(reached)
    for entry in reversed(unfinished):
        if not entry.is_p2p:
            finished[entry.group] = entry.collective_seq_id - 1
    rank = msgspec.structs.replace(rank, reached=reached, finished=finished)
    if not unfinished:
        return rank
    oldest = unfinished[0]
    if oldest.is_p2p:
        return msgspec.structs.replace(rank, waits=True)
    collective = (oldest.group, oldest.collective_seq_id, oldest.operation)
    return msgspec.structs.replace(rank, waits=True, collective=collective, since_ns=oldest.time_created_ns)
