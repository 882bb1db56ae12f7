"""Finds a hung rank by gathering what all ranks of a replica are doing, over a tree rooted at the leader.

Once a second each rank sends an ``Answer`` to its parent and an ``Inquiry`` to each child. Normally these are
empty heartbeats. When a rank is late, the answers describe each rank's activity and are merged on their way
up. The leader picks the culprits (``observe/holdup.py``) and sends them down to all ranks, because whichever
rank exits first must name them to the launcher.
"""

import os
from collections.abc import Callable
from typing import Final

from ftruntime.driver.peers.relay import Answer, Inquiry
from ftruntime.driver.watchdog import Watchdog
from ftruntime.observe.activity import debugger_prompt, examined
from ftruntime.observe.holdup import (
    Activity,
    Holdup,
    Survey,
    groups_of_suspects,
    holdup,
    merge,
    prompt_line,
    survey_of,
    unexplained_silence,
)
from ftruntime.observe.report import host_name
from ftruntime.observe.slow_ranks import Workload, busiest
from ftruntime.protocol.ids import Position
from ftruntime.protocol.tree import parent

from .driver_parts import DriverParts
from .store_requests import StoreRequests

SILENT_TICKS: Final = 3  # after which a neighbour's last report no longer counts


class Holdups:
    """Finds the ranks that hold a replica up. It runs on the control thread. Time is counted in calls of
    ``tick``, so a rank that was itself frozen does not conclude that its neighbours were silent.

    found:     why the replica's own ranks make no progress, if that is known
    late:      whether the lack of progress has lasted long enough to be reported
    has_silent_rank:  whether a rank of the replica has sent no report for that long
    prompt:    names a rank of the replica that is at a debugger's prompt, and so does not hang
    workload:  the share of each step in which this rank works, if it is measured
    busiest:   the highest workloads among this rank and those below it in the tree
    """

    def __init__(self, parts: DriverParts, store: StoreRequests, watchdog: Watchdog) -> None:
        self._store = store
        self._watchdog = watchdog
        self._position = parts.settings.position
        self._config = parts.settings.config
        self._state = parts.device.state
        self._own_survey = Survey(unseen=1)
        self._host = host_name()
        self._ticks = 0
        self._answers: dict[Position, tuple[int, Answer]] = {}  # with the tick at which each came
        self._inquiry: Inquiry | None = None
        self._inquiry_tick = 0
        self._candidate: Holdup | None = None
        self.found: Holdup | None = None
        self.late = self.has_silent_rank = False
        self._has_terminal = os.isatty(0)  # without one, nobody could answer a prompt
        self.prompt = ""
        self.on_prompt: Callable[[bool], object] = bool
        self.workload: Workload | None = None
        self.busiest: tuple[Workload, ...] = ()
        store.children.on_answer = self._answered

    def _answered(self, child: Position, answer: Answer) -> None:
        self._answers[child] = (self._ticks, answer)

    def _inquired(self, inquiry: Inquiry) -> None:
        self._inquiry = inquiry
        self._inquiry_tick = self._ticks

    def tick(self, patience_s: float) -> None:
        """Send the once-a-second activity reports to this rank's parent and children. A rank counts as late
        if it has been busy or silent for ``patience_s``."""
        self._ticks += 1
        asked = self._inquiry or Inquiry(self._host)
        below = [self._below(child, patience_s) for child in self._answers if child in self._store.children]
        if not self._state.is_fenced:  # after an abort, a rank that has only waited would look like the cause
            self._own_survey = self._own(asked.late, patience_s)
        survey = merge([self._own_survey, *below], asked.groups)
        workloads = [one for _, answer in self._answers.values() for one in answer.busiest]
        self.busiest = busiest(filter(None, [self.workload, *workloads]))
        if (link := self._store.parent) is not None:
            link.on_inquiry = self._inquired
            link.answer(Answer(self._host, survey, self.busiest))
            self._follow(asked, link.up, patience_s, survey)
        else:
            self._judge(survey)
            asked = self._inquiry = Inquiry(self._host, survey.late, groups_of_suspects(survey))
        self._see_prompt(survey.prompt or asked.prompt)
        inquiry = Inquiry(self._host, asked.late, asked.groups, self.found, self.prompt)
        for child, (tick, _) in self._answers.items():
            if self._ticks - tick <= SILENT_TICKS:  # nothing piles up for a child that does not read
                self._store.children.inquire(child, inquiry)

    def _see_prompt(self, prompt: str) -> None:
        before, self.prompt = self.prompt, prompt
        if bool(before) != bool(prompt):
            self._watchdog.is_debugged = bool(prompt)
            self.on_prompt(bool(prompt))

    def _own(self, asked: bool, patience_s: float) -> Survey:
        # A job without a launcher has no limits, and its watchdog is always paused.
        if self._has_terminal and (self._watchdog.is_watched or not self._watchdog.paused):
            if place := debugger_prompt(self._watchdog.frame("training")):
                return Survey(unseen=1, prompt=prompt_line(self._position, place))
        late = self._watchdog.busy_s > patience_s
        if not (late or asked):  # reading the recorder takes milliseconds, which a healthy step is spared
            return Survey(unseen=1)
        rank = Activity(self._position, self._host)
        if (busy := self._watchdog.busy()) is not None:
            rank = Activity(self._position, self._host, str(busy), busy.place, busy.communicates)
        return survey_of(examined(rank), late)

    def _below(self, child: Position, patience_s: float) -> Survey:
        tick, answer = self._answers[child]
        silent_s = self._ticks - tick
        if silent_s <= SILENT_TICKS:
            return answer.survey
        return Survey(late=silent_s > patience_s, silent=(_silent(child, answer.host, silent_s),))

    def _judge(self, survey: Survey) -> None:
        """Decide at the leader which ranks stall the replica. Ranks are sampled at different moments, so one
        that is about to enter a collective can look absent from it. The result is therefore accepted only if
        it is the same twice in a row, or if a rank has sent no report for several seconds."""
        before = self._candidate
        self._candidate = None
        if survey.late or survey.silent:
            self._candidate = self._diagnose(survey)
        now = self._candidate
        if now is None or survey.silent or (before is not None and before.culprits == now.culprits):
            self.found = now
        self.late = survey.late
        self.has_silent_rank = survey.late and bool(survey.silent)

    def _diagnose(self, survey: Survey) -> Holdup | None:
        """Name the ranks that hold the replica up. On a GPU, a rank that waits for room in its launch queue
        may hold the GIL. So silence counts only if that is unlikely, and no other rank explains the wait."""
        queue = self._state.queue
        if survey.silent and queue is not None and (survey.busy or queue.launches_hold_gil()):
            return unexplained_silence(survey, queue.launches_hold_gil())
        return holdup(survey, self._config.ranks_per_replica)

    def _follow(self, inquiry: Inquiry, connected: bool, patience_s: float, below: Survey) -> None:
        """Adopt the leader's list of hung ranks from ``inquiry``, or blame the parent rank if it is
        silent."""
        silent_s = self._ticks - self._inquiry_tick
        above = parent(self._position, self._config.fan_out)
        assert above is not None
        if self._inquiry is None or not connected or silent_s <= SILENT_TICKS:
            self.found = inquiry.found
            self.late = self.has_silent_rank = False
        else:
            silent = (_silent(above, inquiry.host, silent_s),)
            self.found = self._diagnose(Survey(silent=silent, busy=below.busy, free=below.free))
            self.late = self.has_silent_rank = silent_s > patience_s


def _silent(position: Position, host: str, seconds: int) -> Activity:
    doing = f"it has been silent for {seconds} s (frozen, cut off, or holding the interpreter's lock)"
    return Activity(position, host, doing)
