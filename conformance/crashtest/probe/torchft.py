"""Observes a job that uses torchft, whose ``Manager`` numbers the steps and decides which of them count."""

from __future__ import annotations

import inspect
import os
import re
import time
from collections.abc import Callable
from typing import Any, Final

from .. import services
from ..records import Attempt
from .recorder import Recorder
from .training import TrainingProbe, wrap

# A test's steps take milliseconds, so the others would finish before a replica returns. They wait for its new
# process, and then take their first steps slowly.
RETURN_S: Final = 120.0
JOINING_S: Final = 1.0
SLOWED_STEPS: Final = 6


class TorchftProbe:
    """Hooks torchft's ``Manager`` to track step numbers, and to log the batches of uncommitted steps."""

    def __init__(self, recorder: Recorder, training: TrainingProbe) -> None:
        self._recorder = recorder
        self._training = training
        self._replicas = 2
        self._absent_steps = 0

    def install(self, manager: type) -> None:
        wrap(manager, "__init__", self._create)
        wrap(manager, "should_commit", self._should_commit)

    def _create(self, create: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Create torchft's manager, and read the replica's number from the end of its id, as torchft does."""
        create(*args, **kwargs)
        name = inspect.signature(create).bind(*args, **kwargs).arguments.get("replica_id")
        digits = re.search(r"\d+$", name or os.environ.get("REPLICA_GROUP_ID", ""))
        if digits is None:
            raise RuntimeError(
                "the crash test cannot tell torchft's replicas apart: end replica_id with a number"
            )
        self._recorder.replica = int(digits[0])
        services.register(self._recorder.folder, f"torchft-{digits[0]}", os.getpid())
        self._training.numbered = True
        self._training.step = 0

    def _should_commit(self, decide: Callable[..., bool], manager: Any, /, *args: Any, **kwargs: Any) -> bool:
        commits = decide(manager, *args, **kwargs)
        self._training.step = manager.current_step() - commits
        if not (commits and manager.is_participating()):  # a replica that heals sends zeros
            self._recorder.write(Attempt(base="", ranges=()))
        present = manager.num_participants()
        self._replicas = max(self._replicas, present)
        self._absent_steps = self._absent_steps + 1 if present < self._replicas else 0
        if 0 < self._absent_steps <= SLOWED_STEPS:
            end = time.monotonic() + RETURN_S * (self._absent_steps == 1)
            while not self._all_have_processes() and time.monotonic() < end:
                time.sleep(JOINING_S)
            time.sleep(JOINING_S)
        return commits

    def _all_have_processes(self) -> bool:
        pids = [services.pid_of(self._recorder.folder, f"torchft-{n}") for n in range(self._replicas)]
        return all(pid and os.path.exists(f"/proc/{pid}") for pid in pids)
