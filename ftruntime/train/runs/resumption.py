"""Leads a starting process into its job by ``find``, ``decide`` and ``load`` (docs/checkpoints.md). Then
``record`` writes, once the data and the state are known and nothing can refuse the start."""

import contextlib
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import step_in
from ftruntime.checkpoints.runs import INITIAL, RULES, Run, run_of
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import Ledger
from ftruntime.protocol.registry import NO_JOB, identity

from .decision import Begin, Branch, Continue, Entry, Join, decide
from .found import Found, find
from .loading import Loaded, load, load_initial
from .request import Request


class Resumed(NamedTuple):
    """Holds how a process has entered its job."""

    request: Request
    found: Found
    entry: Entry
    loaded: Loaded

    @property
    def joins(self) -> bool:
        return isinstance(self.entry, Join)

    @property
    def previous(self) -> Run | None:
        """The run of its own job that the process joins or continues."""
        return None if isinstance(self.entry, Begin | Branch) else self.entry.run

    @property
    def predecessor(self) -> Run | None:
        """The run that this process joins, continues, branches from or replaces, or else the last phase's."""
        run, path = self.found.run, self.request.me.begin_with
        if run is None and path is not None and self.request.phase.is_new:
            with contextlib.suppress(BadCheckpoint):  # that phase's Trainer has reported it
                return run_of(path)
        return self.entry.run if isinstance(self.entry, Continue) and self.entry.run else run

    @property
    def begin_with(self) -> Path | None:
        """The given checkpoint, which is ignored after the job's first phase."""
        is_past = self.request.phase.earlier and (self.found.head or self.found.run)
        return None if is_past else self.request.me.begin_with

    @property
    def number(self) -> int:
        """See ``Run.number``."""
        if isinstance(self.entry, Join):
            return self.entry.run.number
        return self.entry.number if isinstance(self.entry, Continue) else 0

    @property
    def began_with(self) -> str:
        """See ``Run.began_with``."""
        if isinstance(self.entry, Branch):
            return self.entry.checkpoint.name
        inherited = self.previous.began_with if self.previous else ""
        return inherited if isinstance(self.entry, Continue) else inherited or _name_of_base(self.request)

    @property
    def rules(self) -> int:
        """The ``Run.rules`` of this job: today's in a new job or a branch, and else the stored ones."""
        if run := self.previous or (self.predecessor if self.request.phase.earlier else None):
            return run.rules
        return 0 if self.number and not self.began_with else RULES  # release 0.1 stored no run

    @property
    def folder_must_exist(self) -> bool:
        """Whether the job being joined has saved state, so that a missing folder means a faulty host."""
        head = self.found.head
        return self.joins and (self.loaded.stateless or (head is not None and bool(head.checkpoints)))

    def as_requested(self) -> Run:
        """Return the script's own settings, without those that the job imposes."""
        request = self.request
        config = request.with_batch_of(self.predecessor, request.config)
        return Run(config, request.script.values, program=request.own if request.program else None)

    def newest_saved(self) -> tuple[int, Ledger, Path | None]:
        """Return the step, the ledger and the path of the stored state from which the job would go on."""
        head, origin, given = self.found.head, self.loaded.config.origin, self.begin_with
        if not isinstance(self.entry, Join):
            return origin.step, origin.ledger, self.loaded.path if self.entry.run else None
        if head is not None and head.checkpoints:
            last = head.checkpoints[-1]
            return last.step, last.ledger, self.request.folder_of(head) / last.name
        is_given = given is not None and step_in(given) == origin.step
        initial = self.request.folder_of(self.entry.run.config) / INITIAL
        return origin.step, origin.ledger, given if is_given else initial

    def with_initial_state(self, needed: bool) -> Resumed:
        """Load the initial state of the run that the process joins, if that can be read."""
        if self.previous is None or (self.loaded.has_initial and not needed):
            return self
        return self._replace(
            loaded=load_initial(self.previous, self.found.head, self.request, self.loaded, needed)
        )


def resume(request: Request, config: JobConfig) -> Resumed:
    """Enter the job with this rank's ``config``. All ranks must call it. Raises ConfigError."""
    try:
        found, loaded = find(request), Loaded(config)
        head, run, phase = found.head, found.run, request.phase
        judged = found
        if run is not None and run.script is None and found.has_state and not (phase.end or phase.is_new):
            # Release 0.1 has recorded no settings of the script, but the initial state shows them.
            if (loaded := load_initial(run, head, request, loaded, needed=False)).has_initial:
                script = request.script.before_edit(trained=run.config.origin.step > 0)
                judged = found._replace(run=replace(run, script=script, began_with=_name_of_base(request)))
        entry = decide(judged, request, bool(loaded.warnings))
        resumed = Resumed(request, found, entry, load(entry, found, request, loaded))
    except BadCheckpoint as error:
        raise ConfigError(f"the job cannot continue: {error}") from None
    config = request.with_batch_of(resumed.previous, resumed.loaded.config)
    if request.program and request.me.checkpoints is not None and (head is None or run is not None):
        config = replace(config, replaces=NO_JOB if head is None else identity(head))
    return resumed._replace(loaded=resumed.loaded._replace(config=config))


def _name_of_base(request: Request) -> str:
    given = request.me.begin_with
    return "" if given is None or request.holds(given) else given.name
