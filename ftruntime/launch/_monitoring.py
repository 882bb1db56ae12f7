"""Shows a launcher's view of the whole job in ``FTHSDP_LOG`` and as Prometheus metrics (docs/operate.md).

Whatever fails here only warns. prometheus_client is imported late, since most jobs have no metrics.
"""

import errno
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from ftruntime.health.failure_causes import WHOLE_JOB, FailureCause, JobFailure
from ftruntime.observe import say
from ftruntime.observe._background_log import BackgroundLog
from ftruntime.observe.http_server import BoundedServer
from ftruntime.observe.observed_event import ObservedEvent
from ftruntime.observe.settings import Observe, observed
from ftruntime.protocol.errors import ConfigError

from .history import History, Save
from .lost_time import Totals

if TYPE_CHECKING:
    from prometheus_client import Metric


class Snapshot(NamedTuple):
    """Holds the job's figures at one moment. A script without a Trainer has no ``totals``, because the
    launcher can neither time its steps nor see its checkpoints."""

    step: int
    replicas: int
    contributors: int
    history: History
    totals: Totals | None


class Monitoring:
    """Opens the outputs that the environment asks for. Rank 0 has ``FTHSDP_METRICS_PORT`` itself, so the
    job's metrics are at the port below it."""

    def __init__(self) -> None:
        try:
            self._wanted = observed(os.environ)
        except ConfigError as error:
            say(f"the job is not monitored: {error}")
            self._wanted = Observe()
        self._log = BackgroundLog(self._wanted.log, self._wanted.form) if self._wanted.log else None
        self._server: _MetricsServer | None = None
        self._has_warned = False

    def log(self, failure: JobFailure) -> None:
        if self._log is not None:
            is_of_job = failure.replica == WHOLE_JOB
            who = failure.replica, 0 if is_of_job else failure.restart + 1, min(failure.ranks, default=-1)
            self._log(ObservedEvent(failure.time, "failure", *who, 0, failure.step, failure.as_json()))

    def show(self, snapshot: Snapshot) -> None:
        """Serve ``snapshot`` from now on. Each call tries a busy port again, which a launcher that is still
        ending may hold."""
        host, port = self._wanted.metrics_host, self._wanted.metrics_port - 1
        if self._server is not None:
            self._server.snapshot = snapshot
        elif port > 0:
            try:
                self._server = _MetricsServer(host, port, snapshot)
            except OSError as error:
                if not self._has_warned:
                    say(
                        f"the job's metrics cannot be served at {host}:{port}: {error.strerror or error}; "
                        "choose another FTHSDP_METRICS_PORT or FTHSDP_METRICS_HOST"
                    )
                self._has_warned = True
                if error.errno != errno.EADDRINUSE:  # looking a bad name up again could block the launcher
                    self._wanted = Observe()

    def close(self) -> None:
        for output in (self._log, self._server):
            if output is not None:
                output.close()


class _MetricsServer(BoundedServer):
    def __init__(self, host: str, port: int, snapshot: Snapshot) -> None:
        from prometheus_client import CollectorRegistry, MetricsHandler

        (registry := CollectorRegistry()).register(self)
        super().__init__(host, port, MetricsHandler.factory(registry))
        self.snapshot = snapshot
        self.start()

    def collect(self) -> Iterator[Metric]:
        return metrics(self.snapshot, time.time())


def metrics(job: Snapshot, now: float) -> Iterator[Metric]:
    """Yield each metric of ``job`` at the Unix time ``now``."""
    yield _metric("step", "updates that the job's state contains", job.step)
    yield _metric("replicas", "replicas that the job was launched with", job.replicas)
    yield _metric("contributors", "replicas that train", job.contributors)
    # Prometheus sees no increase in a counter that first appears with 1, so every cause begins at 0.
    counts: dict[str, float] = {**dict.fromkeys(FailureCause, 0), **job.history.counts}
    yield _metric("failures_total", "failures over all launches", counts, "counter")
    if job.totals is None:
        return
    total_s = job.totals.useful_s + sum(job.totals.lost.values())
    yield _metric(
        "goodput", "share of all time that went into kept steps", job.totals.useful_s / (total_s or 1)
    )
    yield _metric("lost_seconds", "time lost over all launches", job.totals.lost)
    # A job that has never saved must raise the alert too.
    save = job.history.newest_save or Save(0, "", job.history.began)
    yield _metric("checkpoint_step", "step of the newest checkpoint", save.step)
    age_s = max(0.0, now - save.time)
    yield _metric("checkpoint_age_seconds", "age of the newest checkpoint, or else of the job", age_s)


def _metric(name: str, meaning: str, value: float | dict[str, float], kind: str = "gauge") -> Metric:
    from prometheus_client import Metric

    name = f"fthsdp_job_{name}"
    metric = Metric(name.removesuffix("_total"), meaning, kind)
    for cause, number in value.items() if isinstance(value, dict) else [("", value)]:
        metric.add_sample(name, {"cause": str(cause)} if cause else {}, number)
    return metric
