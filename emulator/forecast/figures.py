"""The charts of the report, as specifications that plotly.js draws.

Colours are placeholders such as "@good", which the page fills in from its current theme. All charts use the
same colours for training, for an absent replica, and for a stall of all replicas.
"""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Any

from .answer import Answer
from .availability import COMMIT, EVALUATION, INITIAL_WEIGHTS, MAINTENANCE, NO_SPARE, ROLLBACKS, SEEKING
from .gpu_loss import Curve, GpuLossEstimate
from .history import CATCHING_UP, DOWN, TRAINING, History, Strike
from .labels import label
from .seed import AWAY, SHRUNK

Figure = dict[str, Any]  # {"data": [...], "layout": {...}}

DAY_MINUTES = 24 * 60
BIN_SECONDS, MOST_BINS = (0.1, 1, 2, 5, 10, 20, 60, 120, 600, 3600), 30
LEAST_SHARE = 5e-5  # of the time that is worth a bar: 4 s a day
STATES = {
    TRAINING: ("training", "@train"),
    CATCHING_UP: ("starting or recovering", "@away"),
    DOWN: ("down", "@lost"),
}
# Groups of published causes. Each has a marker that is distinguishable without colour.
MARKS = {
    "GPU or its memory": ("HBM3 memory", "PCIe device", "faulty GPU compute"),
    "host": ("host maintenance", "kernel", "reboot", "rack power", "building power"),
    "hang": ("NCCL time-out",),
    "software": ("software",),
    "corruption": ("silent data corruption",),
    "network or unexplained": ("network", "other"),
}
SYMBOLS = ("circle", "square", "x", "diamond", "star", "triangle-up")
REASONS = {
    AWAY: "a replica was down",
    SHRUNK: "a replica lacked GPUs",
    NO_SPARE: "waiting for a spare host",
    MAINTENANCE: "maintenance",
    ROLLBACKS: "rollbacks to a checkpoint",
    INITIAL_WEIGHTS: "a replica read the initial weights",
    SEEKING: "seeking in the stream",
    EVALUATION: "evaluation",
    COMMIT: "the commit of each step",
    "detect": "detecting a failure",
    "reconfigure": "reconfiguring the all-reduce",
    "retry": "retrying a step",
    "join": "a replica rejoined",
    "other": "slow links or GPUs",
}
ROW = 0.75  # height of a bar: without it, plotly fills the room up to the next replica of the same colour


def systems(found: Answer) -> Figure:
    """Draw the shares of time of each compared system, as stacked bars."""
    rows = found.systems
    kinds = (
        ("goodput", "effective", "@train"),
        ("commit", "commit", "@phase3"),
        ("replica down", "away", "@away"),
        ("stalled", "stalled", "@lost"),
    )
    data = [
        {
            "type": "bar", "orientation": "h", "name": name, "marker": {"color": colour},
            "y": [label(row.name) for row in rows], "x": [100 * getattr(row, key) for row in rows],
            "text": [_inside(getattr(row, key)) for row in rows], "textposition": "inside",
            "insidetextanchor": "middle", "textangle": 0,
            "hovertemplate": "%{y}: %{x:.1f} %<extra>" + name + "</extra>",
        }
        for name, key, colour in kinds
    ]  # fmt: skip
    axis = {"range": [0, 100], "ticksuffix": " %", "dtick": 20}
    return figure(data, 60 + 48 * len(rows), xaxis=axis, yaxis=_names(), barmode="stack", bargap=0.35)


def _inside(share: float) -> str:
    return f"{share:.1%}" if share >= 0.06 else ""


def waterfall(found: Answer) -> Figure:
    """Draw a waterfall chart from the total time down to the training time, by cause of loss."""
    assert found.effective is not None
    trains = 100 * found.effective.mean
    rows = [("all of the time", 0.0, 100.0, "24 h a day", "@train")]
    end = 100.0
    for name, share in sorted(found.lost.items(), key=lambda part: -part[1]):
        if share >= LEAST_SHARE:
            end -= 100 * share
            rows.append((REASONS[name], end, 100 * share, _a_day(share), _colour(name)))
    rows.append(("goodput", 0.0, trains, f"{trains:.1f} %", "@train"))
    data = [{
        "type": "bar", "orientation": "h", "textposition": "auto", "textangle": 0,
        "y": [row[0] for row in rows], "base": [row[1] for row in rows], "x": [row[2] for row in rows],
        "text": [row[3] for row in rows],
        "marker": {"color": [row[4] for row in rows]}, "hovertemplate": "%{y}: %{text}<extra></extra>",
    }]  # fmt: skip
    low = max(0.0, 100 - 1.5 * (100 - trains) - 0.01)
    axis = {"range": [low, 100], "ticksuffix": " %"}
    return figure(data, 60 + 36 * len(rows), xaxis=axis, yaxis=_names(), bargap=0.3, showlegend=False)


def _colour(name: str) -> str:
    if name == COMMIT:
        return "@phase3"
    return "@away" if name in (AWAY, SHRUNK, NO_SPARE, MAINTENANCE, INITIAL_WEIGHTS, EVALUATION) else "@lost"


def _a_day(share: float) -> str:
    minutes = share * DAY_MINUTES
    return f"{minutes:,.0f} min a day" if minutes >= 2 else f"{60 * minutes:,.0f} s a day"


def timeline(history: History) -> Figure:
    """Draw each replica's states and faults over one run."""
    unit, unit_s = ("hours", 3600) if history.seconds > 7200 else ("minutes", 60)
    data = [
        {
            "type": "bar", "orientation": "h", "name": name, "marker": {"color": colour}, "width": ROW,
            "y": [span.replica for span in history.spans if span.state == state],
            "base": [span.begin / unit_s for span in history.spans if span.state == state],
            "x": [(span.end - span.begin) / unit_s for span in history.spans if span.state == state],
            "customdata": [_length(span.end - span.begin) for span in history.spans if span.state == state],
            "hovertemplate": "replica %{y}, for %{customdata}<extra>" + name + "</extra>",
        }
        for state, (name, colour) in STATES.items()
    ]  # fmt: skip
    strikes = [strike for strike in history.strikes if strike.replica >= 0]
    groups = {cause: name for name, causes in MARKS.items() for cause in causes}
    for symbol, name in zip(SYMBOLS, MARKS, strict=True):
        marked = [strike for strike in strikes if groups.get(strike.cause, groups["other"]) == name]
        if marked:
            data.append(_marks(name, symbol, marked, unit_s))
    rows: Figure = {"range": [history.replicas - 0.5, -0.5], "title": {"text": "replica"}}
    rows |= {"showgrid": False, "zeroline": False}
    rows["automargin"] = True
    rows |= {"dtick": 1} if history.replicas <= 32 else {}
    axis = {"title": {"text": f"virtual {unit}"}, "range": [0, history.seconds / unit_s], "showgrid": False}
    height = 130 + max(10, min(24, 2000 // history.replicas)) * history.replicas
    return figure(data, height, xaxis=axis, yaxis=rows, barmode="overlay", bargap=0.25)


def _marks(name: str, symbol: str, strikes: list[Strike], unit_s: int) -> Figure:
    return {
        "type": "scatter",
        "mode": "markers",
        "name": name,
        "x": [strike.at / unit_s for strike in strikes],
        "y": [strike.replica for strike in strikes],
        "text": [escape(strike.cause) for strike in strikes],
        "marker": {"symbol": symbol, "color": "@ink", "size": 8, "line": {"color": "@card", "width": 1.5}},
        "hovertemplate": "replica %{y}: %{text}<extra></extra>",
    }


def durations(values: Sequence[float], what: str, colour: str) -> Figure:
    """Draw a histogram of durations, with at most ``MOST_BINS`` bins of a round width."""
    width = next(size for size in BIN_SECONDS if max(values) / size <= MOST_BINS or size == BIN_SECONDS[-1])
    data = [{
        "type": "histogram", "x": list(values),
        "xbins": {"start": 0, "size": width, "end": max(values) + width},
        "marker": {"color": colour, "line": {"color": "@card", "width": 1}},
        "hovertemplate": "%{x} s: %{y} times<extra></extra>",
    }]  # fmt: skip
    axis = {"title": {"text": f"{what}, seconds"}, "range": [0, max(values) + width], "showgrid": False}
    times = {"title": {"text": "times"}, "automargin": True, "nticks": 5, "tickformat": "d"}
    return figure(data, 240, xaxis=axis, yaxis=times, showlegend=False)


def gpu_loss(found: GpuLossEstimate) -> Figure:
    """Plot training time against failure rate, with a line for each way of handling a lost GPU."""
    colours = {0: "@ink", 8: "@phase1", 64: "@phase2", 72: "@phase4"}
    data = [
        {
            "type": "scatter", "mode": "lines+markers", "name": curve.name,
            "x": found.failures_a_day, "y": [100 * share for share in curve.effective],
            "line": {"color": colours.get(curve.domain_gpus, "@phase3"), "dash": _dash(curve)},
        }
        for curve in found.curves
    ]  # fmt: skip
    lowest = 100 * min(min(curve.effective) for curve in found.curves[1:])  # without spares, restarts reach 0
    shares = {"title": {"text": "time in whole steps"}, "ticksuffix": " %", "automargin": True}
    shares["range"] = [max(0.0, 100 - 1.3 * (100 - lowest)), 100]
    return figure(data, 520, xaxis={"title": {"text": "failures a day"}}, yaxis=shares, hovermode="x unified")


def _dash(curve: Curve) -> str:
    if curve.extra_power or curve.unlimited_spares:
        return "dot"
    return "dash" if curve.domain_gpus and curve.by == "gpu" else "solid"


def _length(seconds: float) -> str:
    if seconds < 1:
        return f"{1000 * seconds:,.1f} ms"
    return f"{seconds:,.1f} s" if seconds < 120 else f"{seconds / 60:,.1f} min"


def _names() -> Figure:
    """Return the layout of a category axis that has its first label on top, and a margin that fits all."""
    return {"autorange": "reversed", "automargin": True, "showgrid": False, "ticks": ""}


def figure(data: Iterable[Figure], height: int, **layout: Any) -> Figure:
    """Return a chart of ``data`` that is ``height`` pixels high, with its legend above."""
    legend = {"orientation": "h", "y": 1.0, "yanchor": "bottom", "x": 0, "traceorder": "normal"}
    margin = {"l": 10, "r": 16, "t": 10, "b": 40}
    return {"data": list(data), "layout": {"height": height, "legend": legend, "margin": margin, **layout}}
