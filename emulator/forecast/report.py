"""The report: one self-contained HTML file, with the verdict first."""

from collections.abc import Sequence
from datetime import date
from statistics import median
from typing import Any, NamedTuple

import msgspec

from emulator.forecast.cause_names import EFFECTS
from ftruntime.observe.serve import style
from ftruntime.protocol.errors import ConfigError

from . import figures
from .answer import LONGEST_STALL, Answer
from .emulated import away_seconds
from .first_screen import decision, headline
from .history import DOWN, History
from .job import PlannedJob
from .labels import label
from .record import duration_text
from .seed import SeedResult
from .spread import percent_format
from .terminal import basis


class Tile(NamedTuple):
    """Holds one headline figure of the report. ``key`` is its path in summary.json."""

    value: str
    what: str
    key: str = ""


def check_libraries() -> None:
    """Raise ConfigError if a library of the report is missing, so that this is known before the runs."""
    try:
        import jinja2  # noqa: F401
        import plotly  # noqa: F401
    except ImportError as error:
        raise ConfigError(f'the report needs {error.name}; pip install "fthsdp[validate]"') from None


def run_to_draw(runs: Sequence[SeedResult], seeds: int) -> tuple[History | None, str]:
    """Return the timeline of the first of ``runs`` in which a replica fails, and a sentence that says which
    run that is. The first ``seeds`` of them have the job's own rate of failures."""
    failed = [number for number, run in enumerate(runs) if _has_failure(run.history)]
    restarted = [number for number in failed if any(s.state == DOWN for s in runs[number].history.spans)]
    number = (restarted or failed or [0])[0]
    which = (
        f"This is run {number + 1} of {seeds}{', begun just before a failure' * runs[number].is_early}."
        if number < min(seeds, len(runs))
        else "No replica went down in the runs of the seeds, so this run had failures forced on it."
    )
    return (runs[number].history, which) if runs else (None, "")


def _has_failure(history: History) -> bool:
    return any(strike.replica >= 0 for strike in history.strikes)


def page(found: Answer, history: History | None, command: str, which_run: str = "") -> str:
    """Return the report as HTML. ``history`` is the timeline of an emulated run, if any."""
    job = found.job
    return rendered(
        "page.html",
        found,
        _charts(found, history),
        job,
        a=found,
        title=job.name or f"Forecast for {job.cluster.gpus:,} GPUs",
        sentence=headline(found),
        basis=basis(found),
        decision=decision(found, date.today()),
        effects=EFFECTS,
        tiles=_tiles(found),
        length=duration_text(history.seconds) if history else "",
        which_run=which_run,
        gap=duration_text(found.gap_seconds),
        amount=_amount,
        command=command,
    )


def rendered(
    name: str, summary: Any, charts: dict[str, figures.Figure], job: PlannedJob, **values: Any
) -> str:
    """Render the template ``name`` as a self-contained page.

    summary: is embedded in the page as JSON
    charts:  maps the id of an HTML element to the chart that is drawn in it
    """
    import jinja2
    from markupsafe import Markup
    from plotly.offline import get_plotlyjs

    def data(value: Any) -> Markup:
        """Return JSON with "<" escaped, so that no text from a job file can close the enclosing element."""
        return Markup(msgspec.json.encode(value).decode().replace("<", "\\u003c"))

    environment = jinja2.Environment(
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        loader=jinja2.PackageLoader("emulator.forecast", "page"),
    )
    return environment.get_template(name).render(
        css=Markup(style()),
        plotly=Markup(get_plotlyjs()),
        summary=data(summary),
        specs=data(charts),
        figures=charts,
        version=summary.version,
        label=label,
        job=msgspec.json.format(msgspec.json.encode(job), indent=2).decode(),
        **values,
    )


def _amount(value: float) -> str:
    """Format a number briefly enough for a table on a phone."""
    return f"{value / 1e6:,.1f}\N{NO-BREAK SPACE}M" if value >= 1e6 else f"{value:,.0f}"


def _charts(found: Answer, history: History | None) -> dict[str, figures.Figure]:
    """Return the charts by the id of the element that each is drawn in."""
    if history is None:
        return {}
    charts = {"systems": figures.systems(found), "waterfall": figures.waterfall(found)}
    if _has_failure(history):
        charts["timeline"] = figures.timeline(history)
    if found.gpu_loss:
        charts["gpu_loss"] = figures.gpu_loss(found.gpu_loss)
    return charts


def _tiles(found: Answer) -> list[Tile]:
    memory = next(check for check in found.capacity if check.name == "GPU memory")
    gib = Tile(f"{memory.used:,.0f} of {found.job.cluster.hbm_gib:.0f}", "GiB of GPU memory")
    if found.effective is None:
        return [gib]
    form = percent_format(found.effective, found.job.accept.effective_training_time)
    stalls = (check.used for check in found.acceptance if check.name == LONGEST_STALL)
    seen = [*found.stalls, *(kind.stall_seconds for kind in found.kinds)]
    longest = next(stalls, max([away_seconds(found.job), *seen]))  # one replica waits for its restart
    returns = Tile(f"{median(found.catch_ups or [0.0]) / 60:,.1f} min", "until a restarted replica trains")
    return [
        Tile(
            f"{found.effective.mean:{form}}",
            f"goodput; {found.effective.interval_text(form)}",
            "effective.mean",
        ),
        Tile(f"{longest:,.0f} s", "longest likely stall"),
        Tile(duration_text(found.gap_seconds), "between failures"),
        *([returns] if found.catch_ups else []),
        gib,
    ]
