"""Injects faults into the ranks of a dry run, and logs them for ``fthsdp check``."""

import contextlib
import errno
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import msgspec

from faultinject.journals.run_log import FAULTS
from faultinject.live.effects import EFFECTS, nothing_yet
from faultinject.live.injector import Injector, Written, struck_file
from faultinject.run_faults import DISK_KINDS, SCHEDULER_KINDS, START_POINTS, WHOLE_JOB_KINDS
from ftruntime.observe import say
from ftruntime.protocol.ids import Address

from ._fault_words import in_words
from ._story import Injected
from .faults import JOB_KINDS, RANK_KINDS, has_struck, script_steps, victims
from .report import append_line
from .settings import DryRunSettings

POLL_S = 0.02
CHECKPOINT_FILE = re.compile(r"checkpoints/[^/]+/step-[^/]+/")


class DryRunInjector(Injector):
    """Injects faults into rank ``address``. Each fault fires at one rank, and stops the rest of
    its replica."""

    def __init__(self, dry_run: DryRunSettings, address: Address) -> None:
        faults = msgspec.to_builtins(dry_run.faults)
        # The store may be on another host, where ``scheduler.py`` kills it.
        effects = {
            **EFFECTS,
            "store_restart": nothing_yet,
            **dict.fromkeys(JOB_KINDS, DryRunInjector.lose),
            **dict.fromkeys(("all_replicas_raise", *SCHEDULER_KINDS, *DISK_KINDS), nothing_yet),
        }
        super().__init__(faults, dry_run.folder, lambda: address, effects, dry_run.started_s)
        self.dry_run = dry_run
        self.on_doom: Callable[[str], object] = lambda kind: None
        self._own = [victims(each, dry_run.shape).get(address[0]) == address[1] for each in dry_run.faults]
        self._lacks_length = bool(dry_run.drawn)

    def reached(self, point: str, step: int, operation: int = 0) -> None:
        """The leaders note the script's length before they join, so no step or recovery comes before that."""
        if self._lacks_length and point not in START_POINTS:
            until = script_steps(self.folder)
            self._lacks_length = not (until or step)
            for index, fault in enumerate(self.dry_run.spread_faults(until) or ()):
                if index in self.faults:
                    self._move(index, fault.step, fault.point)
        super().reached(point, step, operation)

    def begins_here(self, index: int) -> bool:
        return self._own[index]

    def part(self, index: int) -> int | None:
        return self.address()[0] if self.faults[index].kind in RANK_KINDS else None

    def claim(self, index: int, point: str, step: int, part: object = None) -> bool:
        """Mark fault ``index`` as injected and log it, or return False if another process already has. The
        fault's end is logged in advance, because this process may die before then."""
        if not super().claim(index, point, step, part):
            return False
        fault = self.faults[index]
        rank = self.address()[1]
        words = in_words(self.dry_run.faults[index], self.dry_run.shape, rank, point)
        say(f"fault: {words} ({fault.kind} at {point} of step {step})")
        noted: dict[str, Any] = fault if part is None else {"kind": fault.kind, "rank": self.address()}
        every = [{"kind": "crash", "replica": replica} for replica in range(self.dry_run.replicas)]
        for each in every if fault.kind in (*WHOLE_JOB_KINDS, *SCHEDULER_KINDS) else [noted]:
            self.log("fault", each)
        if fault.duration is not None:
            self.log("heal", noted, after_s=fault.duration + (fault.seconds or 0.0))
        draft = struck_file(self.folder, index, f"line-{part}")
        draft.write_bytes(msgspec.json.encode(Injected(rank, point, step)))
        draft.replace(struck_file(self.folder, index, "anywhere"))
        return True

    def log(self, kind: str, *fields: object, after_s: float = 0.0) -> None:
        time_s = time.monotonic() + self.dry_run.clock_offset_s + after_s
        append_line(self.folder / FAULTS, [kind, time_s, *fields])

    def acted(self, fault: Written) -> None:
        super().acted(fault)
        if fault.kind == "other_program":  # it hits this start too, not only the one that it has killed
            self.log("fault", fault)

    def lose(self, fault: Written) -> None:
        """Kill this rank, and unless only ranks crash, its node."""
        if fault.kind != "all_replicas_crash" and self.dry_run.has_nodes:
            with contextlib.suppress(ProcessLookupError):  # another of its ranks was faster
                os.kill(self.parent, signal.SIGKILL)
        self.crash()

    def follow_job_faults(self) -> None:
        """Let this rank die too when another one begins a fault of the whole job."""

        def follow(index: int) -> None:
            while not has_struck(self.folder, index):
                time.sleep(POLL_S)
            self.lose(self.faults[index])

        for index, fault in self.faults.items():
            if fault.kind in ("all_replicas_crash", "job_killed") and not has_struck(self.folder, index):
                threading.Thread(target=follow, args=(index,), name="ft-fault", daemon=True).start()

    def watch_disk(self) -> None:
        """Let faults of the disk hit the checkpoint files that this process opens for writing."""

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event != "open" or not arguments[2] & os.O_WRONLY:
                return
            if CHECKPOINT_FILE.search(str(arguments[0])):
                if self.active("disk_full"):
                    raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} (injected)", str(arguments[0]))
                time.sleep(sum(fault.seconds for fault in self.active("disk_slow")))

        if any(fault.kind in DISK_KINDS and self.begins_here(index) for index, fault in self.faults.items()):
            sys.addaudithook(audit)

    def doom_device(self, kind: str, fault: Written | None = None) -> None:
        super().doom_device(kind, fault)
        self.on_doom(kind)


_injectors: dict[Address, DryRunInjector] = {}


def injector_of(dry_run: DryRunSettings, address: Address) -> DryRunInjector:
    """Return this process's injector for the rank ``address``, and create it on first use."""
    if address not in _injectors:
        _injectors[address] = DryRunInjector(dry_run, address)
    return _injectors[address]
