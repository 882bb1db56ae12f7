"""What each kind of fault does to a real process.

``EFFECTS`` says what happens at the onset. Some kinds only create a marker file then, and act later: at the
start of a process (``at_start``), before a step (``steps``), or on a rank's messages and its clock
(``driver.py``).
"""

from __future__ import annotations

import contextlib
import itertools
import math
import multiprocessing
import os
import random
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeVar

from . import stand_in
from .injector import DEVICE_ERRORS, START, Effects, Injector, Written

NETWORK_KINDS: Final = (
    *"partition link_flap message_loss message_delay message_reorder message_duplicate".split(),
    "bandwidth_loss",
)
STORE_KINDS: Final = ("store_away", "store_restart", "store_slow", "store_lost_answer", "store_leader_change")
LATER_KINDS: Final = (
    *"slow loader_stuck loader_slow loader_killed donor_lost donor_slow corrupt_range".split(),
    *"launcher_delay launcher_twice".split(),
)
CLOCK_KINDS: Final = ("clock_jump", "clock_skew")
STATE_KINDS: Final = ("corrupt_parameter", "corrupt_optimizer")
DISOWNING_KINDS: Final = ("zombie", "launcher_early", "launcher_twice")
FIRST_FLIPPED: Final = 6  # the place in a gradient's mantissa, which bfloat16 has too
FLIPPED_BIT: Final = 0x40  # of a byte of the state
SUBMISSION_S: Final = 1e8  # a new submission makes the markers of earlier faults older than this
T = TypeVar("T")


def nothing_yet(i: Injector, fault: Written) -> None:
    """Do nothing at the onset. A fault of this kind acts later, when its marker file is seen."""


def restart_store(i: Injector, fault: Written) -> None:
    if pid := i.store():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def spoil_gradient(i: Injector, fault: Written) -> None:
    """Corrupt the script's gradients by scaling its next backward pass. If the fault has a ``probability``,
    scale each later pass with that chance."""
    flipped = 1 + sum(2.0 ** -(FIRST_FLIPPED + bit) for bit in range(fault.bits or 1))
    factor = {"nan_gradient": math.nan, "inf_gradient": math.inf}.get(fault.kind, flipped)
    draw = random.Random(0)

    def factors() -> Iterator[float | None]:
        while fault.probability and draw.random() >= fault.probability:
            yield None
        i.acted(fault)
        yield factor
        while fault.probability:
            yield factor if draw.random() < fault.probability else None

    _scale_backward(factors())


def _scale_backward(factors: Iterator[float | None]) -> None:
    """Multiply each later backward pass by the next of ``factors``, as long as there is one."""
    import torch

    autograd: Any = torch.autograd
    backward = autograd.backward

    def scaled(tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if (factor := next(factors, None)) is not None:
            tensors = tensors * factor if torch.is_tensor(tensors) else [each * factor for each in tensors]
        return backward(tensors, *args, **kwargs)

    autograd.backward = scaled


EFFECTS: Final[Effects] = {
    **dict.fromkeys((*NETWORK_KINDS, *STORE_KINDS, *LATER_KINDS, *CLOCK_KINDS, *STATE_KINDS), nothing_yet),
    **dict.fromkeys(("hang", *DEVICE_ERRORS), lambda i, fault: i.doom_device(fault.kind, fault)),
    **dict.fromkeys(("nan_gradient", "inf_gradient", "corrupt_gradient"), spoil_gradient),
    "crash": lambda i, fault: i.crash(),
    "hang_at_start": lambda i, fault: i.crash(),
    "other_program": lambda i, fault: i.crash(),
    "pause": lambda i, fault: i.freeze(fault.duration),
    "zombie": stand_in.disown,
    "launcher_early": stand_in.disown,
    "store_restart": restart_store,
}


def at_start(i: Injector) -> None:
    """Inject the faults that are due at the start of a rank's process. Call it before any thread starts."""
    replica = i.address()[0]
    if any(fault.kind in DISOWNING_KINDS and fault.replica == replica for fault in i.faults.values()):
        stand_in.split(i)
    if delay := i.take("launcher_delay"):
        time.sleep(delay.seconds)
    if twice := i.take("launcher_twice", acts=False):
        second_start = threading.Timer(twice.seconds, stand_in.disown, (i, twice))
        second_start.daemon = True
        second_start.start()
    if i.take("hang_at_start"):
        threading.Event().wait()
    i.reached(START, 0)


def steps(i: Injector, works: Iterable[T]) -> Iterator[T]:
    """Yield each step's work item from ``works``, after the delays of active data loader and GPU faults."""
    took_s = 0.0
    if i.active("other_program") and i.take("other_program"):
        works = _of_other_program(works)
    past = {index for index, _, _ in i.struck("all_replicas_raise")}
    for work in works:
        due = [fault for index, fault, _ in i.struck("all_replicas_raise") if index not in past]
        due += [fault for _, fault, age_s in i.struck("step_always_fails") if age_s < SUBMISSION_S]
        if due and getattr(work, "plan", None) is not None:
            i.acted(due[0])
            raise ConnectionError("a service that all replicas use does not answer (injected)")
        for _, fault, age_s in i.struck("loader_stuck"):
            if fault.hits(i.address()) and age_s < fault.duration:
                i.acted(fault)
                time.sleep(fault.duration - age_s)
        time.sleep(sum(fault.seconds for fault in i.active("loader_slow")))
        if killed := i.take("loader_killed"):
            for worker in multiprocessing.active_children():
                worker.kill()
            time.sleep(killed.seconds)
        time.sleep((slowdown(i, "compute") - 1) * took_s)
        began_s = time.monotonic()
        yield work
        took_s = time.monotonic() - began_s


def bytes_to_spoil(i: Injector, trainee: Any) -> Iterator[Any]:
    """For each due fault that corrupts the state, yield views of the bytes whose ``FLIPPED_BIT`` the caller
    must flip. They are the second and the first byte of each number in turn, in the first parameter or in the
    optimizer's first non-scalar state tensor."""
    import torch

    states = (state for one in trainee.optimizers.all for state in one.state.values())
    moments = (each for state in states for each in state.values() if getattr(each, "ndim", 0))
    for kind, tensors in zip(STATE_KINDS, (trainee.model.parameters(), moments), strict=True):
        if fault := i.take(kind, acts=False):
            shards = (getattr(each, "_local_tensor", each).data for each in tensors)
            for shard in itertools.islice((shard for shard in shards if shard.numel()), 1):
                i.acted(fault)
                numbers = shard.view(-1, 1).view(torch.uint8)
                for bit in range(min(fault.bits or 1, 2 * len(numbers))):
                    yield numbers[bit // 2, 1 - bit % 2]


def _of_other_program(works: Iterable[Any]) -> Iterator[Any]:
    """Yield the steps in ``works`` while negating all gradients, to mimic a replica that runs the wrong
    script. Raises ConfigError if the job still lets it train with other replicas."""
    from ftruntime.protocol.errors import ConfigError  # needs msgspec, which only a Trainer's Python has

    _scale_backward(itertools.repeat(-1.0))
    for work in works:
        if work.plan is not None and len(work.plan.contributors) > 1:
            raise ConfigError("a life that runs another program (injected) was admitted: turn prove on")
        yield work


def slowdown(i: Injector, part: str) -> float:
    """Return how many times slower this rank's ``compute`` or ``link`` is now."""
    factor = 1.0
    for _, fault, age_s in i.struck("slow"):
        is_on = age_s < fault.duration and not (fault.period and age_s % fault.period > fault.period / 2)
        if is_on and fault.hits(i.address()) and (fault.part or "compute") == part:
            factor *= max(1.0, fault.factor)
            i.acted(fault)
    return factor
