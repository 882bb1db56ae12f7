"""The charts of the report, as specifications that plotly.js draws.

Colours are placeholders such as "@good", which the page fills in from its current theme. All charts use the
same colours for training, for an absent replica, and for a stall of all replicas.
"""

from collections.abc import Iterable
from html import escape
from typing import Any

from .answer import Answer
from .availability import COMMIT, EVALUATION, INITIAL_WEIGHTS, MAINTENANCE, NO_SPARE, ROLLBACKS, SEEKING
from .gpu_loss import Curve, GpuLossEstimate
from .history import CATCHING_UP, DOWN, TRAINING, History, Strike
from .labels import label
from .record import duration_text
from .seed import AWAY, SHRUNK

Figure = dict[str, Any]  # {"data": [...], "layout": {...}}

DAY_MINUTES = 24 * 60
LEAST_SHARE = 5e-5  # of the time that is worth a bar: 4 s a day
STATES = {
    TRAINING: ("training", "@train"),
    CATCHING_UP: ("starting or recovering", "@away"),
    DOWN: ("down", "@lost"),
}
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
COLOURS = dict.fromkeys((AWAY, SHRUNK, NO_SPARE, MAINTENANCE, INITIAL_WEIGHTS, EVALUATION), "@away")
COLOURS[COMMIT] = "@phase3"  # The other reasons are stalls.
# A category axis that has its first label on top, and a margin that fits all.
NAMES = {"autorange": "reversed", "automargin": True, "showgrid": False, "ticks": ""}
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
            "text": [f"{share:.1%}" if (share := getattr(row, key)) >= 0.06 else "" for row in rows],
            "textposition": "inside", "insidetextanchor": "middle", "textangle": 0,
            "hovertemplate": "%{y}: %{x:.1f} %<extra>" + name + "</extra>",
        }
        for name, key, colour in kinds
    ]  # fmt: skip
    axis = {"range": [0, 100], "ticksuffix": " %", "dtick": 20}
    return figure(data, 60 + 48 * len(rows), xaxis=axis, yaxis=NAMES, barmode="stack", bargap=0.35)


def waterfall(found: Answer) -> Figure:
    """Draw a waterfall chart from the total time down to the training time, by cause of loss."""
    assert found.effective is not None
    trains = 100 * found.effective.mean
    rows = [("all of the time", 0.0, 100.0, "24 h a day", "@train")]
    end = 100.0
    for name, share in sorted(found.lost.items(), key=lambda part: -part[1]):
        if share >= LEAST_SHARE:
            end -= 100 * share
            rows.append((REASONS[name], end, 100 * share, _a_day(share), COLOURS.get(name, "@lost")))
    rows.append(("goodput", 0.0, trains, f"{trains:.1f} %", "@train"))
    data = [{
        "type": "bar", "orientation": "h", "textposition": "auto", "textangle": 0,
        "y": [row[0] for row in rows], "base": [row[1] for row in rows], "x": [row[2] for row in rows],
        "text": [row[3] for row in rows],
        "marker": {"color": [row[4] for row in rows]}, "hovertemplate": "%{y}: %{text}<extra></extra>",
    }]  # fmt: skip
    low = max(0.0, 100 - 1.5 * (100 - trains) - 0.01)
    axis = {"range": [low, 100], "ticksuffix": " %"}
    return figure(data, 60 + 36 * len(rows), xaxis=axis, yaxis=NAMES, bargap=0.3, showlegend=False)


def _a_day(share: float) -> str:
    minutes = share * DAY_MINUTES
    return f"{minutes:,.0f} min a day" if minutes >= 2 else f"{60 * minutes:,.0f} s a day"


def timeline(history: History) -> Figure:
    """Draw each replica's states and faults over one run."""
    unit, unit_s = ("hours", 3600) if history.seconds > 7200 else ("minutes", 60)
    spans = {state: [span for span in history.spans if span.state == state] for state in STATES}
    data = [
        {
            "type": "bar", "orientation": "h", "name": name, "marker": {"color": colour}, "width": ROW,
            "y": [span.replica for span in spans[state]],
            "base": [span.begin / unit_s for span in spans[state]],
            "x": [(span.end - span.begin) / unit_s for span in spans[state]],
            "customdata": [duration_text(span.end - span.begin) for span in spans[state]],
            "hovertemplate": "replica %{y}, for %{customdata}<extra>" + name + "</extra>",
        }
        for state, (name, colour) in STATES.items()
    ]  # fmt: skip
    data.append(_marks([strike for strike in history.strikes if strike.replica >= 0], unit_s))
    rows: Figure = {"range": [history.replicas - 0.5, -0.5], "title": {"text": "replica"}}
    rows |= {"showgrid": False, "zeroline": False, "automargin": True}
    rows |= {"dtick": 1} if history.replicas <= 32 else {}
    axis = {"title": {"text": f"virtual {unit}"}, "range": [0, history.seconds / unit_s], "showgrid": False}
    height = 130 + max(10, min(24, 2000 // history.replicas)) * history.replicas
    return figure(data, height, xaxis=axis, yaxis=rows, barmode="overlay", bargap=0.25)


def _marks(strikes: list[Strike], unit_s: int) -> Figure:
    return {
        "type": "scatter",
        "mode": "markers",
        "name": "failure",
        "x": [strike.at / unit_s for strike in strikes],
        "y": [strike.replica for strike in strikes],
        "text": [escape(strike.cause) for strike in strikes],
        "marker": {"color": "@ink", "size": 8, "line": {"color": "@card", "width": 1.5}},
        "hovertemplate": "replica %{y}: %{text}<extra></extra>",
    }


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


def figure(data: Iterable[Figure], height: int, **layout: Any) -> Figure:
    """Return a chart of ``data`` that is ``height`` pixels high, with its legend above."""
    legend = {"orientation": "h", "y": 1.0, "yanchor": "bottom", "x": 0, "traceorder": "normal"}
    margin = {"l": 10, "r": 16, "t": 10, "b": 40}
    return {"data": list(data), "layout": {"height": height, "legend": legend, "margin": margin, **layout}}
