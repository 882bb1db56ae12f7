"""What a starting process asks of its job, and how that differs from a stored run. Nothing here does I/O."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from msgspec.structs import replace

from ftruntime.checkpoints import folder_of
from ftruntime.checkpoints.runs import Run
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.description import LAYOUT, Program
from ftruntime.protocol.head import Head
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.setting import Scope
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import replica_digest
from ftruntime.train.state.trainee import TorchTrainee

from ._object_names import dicts_in, objects_in
from .changes import Change, config_changes, script_changes
from .phases import Phase
from .script_program import ScriptProgram
from .script_settings import ScriptSettings


@dataclass(frozen=True)
class Request:
    """Holds a rank's script. If ``program`` is None, a job is begun without looking for an existing one.

    config:       that of rank 0. Buckets differ between ranks, and all must decide alike
    needed_feed:  see ``FeedState.needed``
    keeps_batch:  whether a stored job's ``batch`` replaces the requested one
    """

    me: Environment
    trainee: TorchTrainee
    script: ScriptSettings
    config: JobConfig
    program: ScriptProgram | None
    phase: Phase
    needed_feed: frozenset[str] = frozenset()
    keeps_batch: bool = False

    @property
    def own(self) -> Program:
        return self.program.own if self.program else Program()

    def folder_of(self, run: Head | JobConfig) -> Path:
        assert self.me.checkpoints is not None, "without a folder no run is found"
        first = run.chain[0] if isinstance(run, Head) else beginning(run)
        return folder_of(self.me.checkpoints, first.lineage)

    def holds(self, checkpoint: Path) -> bool:
        """Whether ``checkpoint`` lies where this job keeps its own."""
        place = self.me.checkpoints
        return place is not None and checkpoint.parent.parent.resolve() == place.resolve()

    def with_batch_of(self, run: Run | None, config: JobConfig) -> JobConfig:
        return replace(config, batch=run.config.batch) if run and self.keeps_batch else config

    def changes(self, run: Run, least: Scope = Scope.OWN) -> list[Change]:
        found = config_changes(run.config, self.with_batch_of(run, self.config))
        found += script_changes(run.script or {}, self.script.values)
        return [change for change in found if change.kind >= least]

    def constants(self, run: Run | None) -> list[str]:
        """Return the buffers whose initial values differ from those in ``run``, or none if layouts differ."""
        if self.program is None or run is None or not self.has_layout_of(run):
            return []
        return self.program.edited_constants(run.program)

    def is_outdated(self, run: Run) -> bool:
        """Whether the script has other constants, tensors or names of objects than the states of ``run``."""
        then, now = ({*objects_in(one), *dicts_in(one)} for one in (run.script or {}, self.script.values))
        is_renamed = bool(run.script) and then != now
        has_tensors = not (run.program and run.program.tensors) or self.has_tensors_of(run)
        return is_renamed or not has_tensors or bool(self.constants(run) or self.needed_feed - {*run.feed})

    def has_layout_of(self, run: Run) -> bool:
        return (run.script or {}).get(LAYOUT) == self.script.values.get(LAYOUT)

    def has_tensors_of(self, run: Run) -> bool:
        """Whether the state is known to match that of ``run`` in names, shapes and types, at every rank."""
        if self.program is None or run.program is None or not run.program.tensors:
            return run.model == self._older_model
        return run.program.tensors == self.own.tensors and self.has_layout_of(run)

    def other_tensor(self, run: Run | None) -> str:
        """Return a clause for an error that names a tensor laid out differently than in ``run``, or ""."""
        return (
            self.own.other_tensor(run.program) if run and run.program and not self.has_layout_of(run) else ""
        )

    @cached_property
    def _older_model(self) -> str:
        """What release 0.2 stored as ``Run.model``. All ranks must ask for it together."""
        content = self.trainee.content
        parts = [(part.name, tuple(part.tensor.shape), part.tensor.dtype) for part in content.parts]
        return replica_digest(repr((parts, len(content.values))).encode()) if self.program else ""
