"""A run that can be followed on a page while it goes on (``fthsdp emulate --serve``)."""

from ftruntime.observe.serve import LivePage

from .progress import Progress, Running

STATES = {"restarting": "restarting", "down": "down", "up": "up"}  # all others catch up


class Followed(Progress):
    """Sends progress updates both to the display ``other`` and to the run's live web page."""

    def __init__(self, other: Progress, page: LivePage, title: str, steps: int) -> None:
        self._other, self._page, self._title, self._steps = other, page, title, steps

    def meeting(self, here: int, workers: int) -> None:
        self._other.meeting(here, workers)

    def building(self, ranks: int) -> None:
        self._other.building(ranks)

    def update(self, run: Running) -> None:
        """Publish the run's current state to the live web page."""
        self._other.update(run)
        self._page.publish(
            run.now,
            [STATES.get(state, "catching up") for state in run.replica_states],
            title=self._title,
            step=run.step_reached,
            steps=self._steps,
            facts={
                "goodput": f"{run.effective_training_time:.1%}",
                "faults so far": f"{len(run.faults_injected):,}",
                "rounds": f"{run.rounds:,}",
                "messages": f"{run.messages:,}",
            },
        )

    def widening(self, window: int) -> None:
        self._other.widening(window)

    def checking(self, done: int, total: int) -> None:
        self._other.checking(done, total)

    def stop(self) -> None:
        self._other.stop()
