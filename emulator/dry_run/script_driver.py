"""The driver of a rank that runs the user's script on mock GPUs."""

from functools import partial

from faultinject.live._slow_fetch import LAG_STEPS
from faultinject.live.driver import StrikingDriver
from ftruntime.driver.handlers import wait_reports
from ftruntime.protocol import events as e
from ftruntime.protocol.effects import Note
from ftruntime.protocol.plan import Catcher

from ._load_meter import LoadMeter
from ._start_phase import Phase, own_phase
from .pacing import Pacing
from .placeholder_ranks import Pass, PlaceholderProcesses
from .striking import DryRunInjector

LONG_RECOVERY = "lives/long-recovery"  # appears when a replica trains again after one


class DryRunDriver(StrikingDriver):
    """Injects faults, and starts the placeholder ranks of its node. A leader also paces the job."""

    _placeholders: PlaceholderProcesses | None = None
    _meter: LoadMeter | None = None
    _pacing: Pacing | None = None
    _until = 0
    asked_until = 0  # by the script; 0 if its data ends the job
    is_cut = False  # whether ``--steps`` ends it sooner
    _has_room = False  # for a long recovery from the random faults

    def join(self, injector: DryRunInjector) -> None:
        """Attach the fault ``injector``, which has the dry run's settings. Call this before ``start``."""
        self.dry_run = injector.dry_run
        vars(wait_reports)["TICK_S"] = self.dry_run.heartbeat_s
        if self.settings.positions:  # it hears only from one of each group of equivalent folded ranks
            self.rank.member.hear_only(self.dry_run.seating(self.config.fan_out).family(self.address[1]))
        self.arm(injector)

    def start(self, until: int = 0) -> None:
        own_phase.enter(Phase.JOINING)
        self.asked_until = until
        if steps := self.dry_run.steps:
            until = min(until or steps, steps)
        self.is_cut = until != self.asked_until
        self._until, self._has_room = until, bool(self.dry_run.spread_faults(until))
        if positions := self.dry_run.placeholder_ranks(self.address[1], self.config.fan_out):
            self._placeholders = PlaceholderProcesses(
                self.dry_run, self.settings, positions, self.injector.parent
            )
        if self.dry_run.replicas and self.rank.leader is not None:
            self._pacing = Pacing(self.dry_run, self, self.rank.leader.session, until, self.is_cut)
        if self.dry_run.runs_all_drivers:
            self._meter = LoadMeter(self.dry_run, self.settings, [self.address[1]])
            self._meter.follow(self)
        super().start(until)

    def has_slow_source(self, catcher: Catcher) -> bool:
        """Random faults have one long recovery at least. No recovery is made to outlast the script."""
        if catcher.fetch and 0 < self._until <= catcher.fetch.step + LAG_STEPS + 1:
            return False
        lacks_one = self._has_room and not (self.dry_run.folder / LONG_RECOVERY).exists()
        return lacks_one or super().has_slow_source(catcher)

    def reached(self, name: str) -> None:
        if name == "compute.launch" and self.slow_fetch.has_lagged:
            self.slow_fetch.has_lagged = False
            (self.dry_run.folder / LONG_RECOVERY).touch()
        super().reached(name)

    def tell_placeholder_ranks(self, message: Pass | e.Pause) -> None:
        if self._placeholders is not None:
            self._placeholders.tell(message)

    def handle(self, event: e.Event) -> None:
        if self._pacing is not None and isinstance(event, e.Measured):  # the leader votes after this event
            self._pacing.before_vote(event.round, partial(super().handle, event))
        else:
            super().handle(event)
        if self._pacing is not None:
            self._pacing.note_commits()

    def _on_notice(self) -> None:
        if self._pacing is not None:
            self._pacing.is_over = True
        super()._on_notice()

    def note(self, effect: Note) -> None:
        if not (effect.what == "until" and self.dry_run.faults):  # the pacing has moved the end
            super().note(effect)

    def pause(self, paused: bool, final: bool = False) -> None:
        self.tell_placeholder_ranks(e.Pause(paused, final))
        super().pause(paused, final)

    def stop(self, seconds: float = 5.0) -> None:
        if self._placeholders is not None:
            self._placeholders.wait()
        super().stop(seconds)
        if self._meter is not None:
            self._meter.close()
