"""A run that can be followed on a page while it goes on (``fthsdp emulate --serve``)."""

from ftruntime.observe.serve import LivePage

from ..config.settings import RunSettings
from ..emulation import Emulation
from .progress import Progress


class Followed(Progress):
    """Also sends the progress to the run's live web page."""

    def __init__(self, settings: RunSettings, quiet: bool, page: LivePage) -> None:
        super().__init__(settings.steps, quiet)
        self._page = page
        self._title = f"{settings.replicas} replicas x {settings.ranks_per_replica:,} ranks"

    def update(self, run: Emulation) -> None:
        super().update(run)
        self._page.publish(
            run.now,
            list(run.replica_states),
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
