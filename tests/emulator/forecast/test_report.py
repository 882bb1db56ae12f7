"""The report in a real browser: every chart is drawn, nothing complains, and its figures are the
summary's."""

import json
from functools import cache
from html.parser import HTMLParser

import msgspec
import pytest

from emulator.forecast.answer import answer
from emulator.forecast.capacity import capacity
from emulator.forecast.report import page, run_to_draw
from tests.browser import needs_a_browser, opened

from .made_up import GOOD, PAPER, run

CHARTS = ("systems", "waterfall", "timeline")


class _Texts(HTMLParser):
    """What stands in elements with an id or a data-key, by that name."""

    def __init__(self, text):
        super().__init__(convert_charrefs=True)
        self.found, self.attributes, self._name = {}, {}, None
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        given = dict(attributes)
        self._name = given.get("data-key") or given.get("id")
        if tag == "body":
            self.attributes = given

    def handle_data(self, data):
        if self._name:
            self.found[self._name] = self.found.get(self._name, "") + data

    def handle_endtag(self, tag):
        self._name = None


@cache
def _answer():
    return answer(PAPER, capacity(PAPER), GOOD, run())


def _page():
    return page(_answer(), GOOD[0].history, "fthsdp validate paper.yaml")


def test_the_reports_figures_equal_those_of_the_summary():
    texts = _Texts(_page()).found
    summary = json.loads(texts["summary"])
    assert summary == json.loads(msgspec.json.encode(_answer()))
    assert texts["verdict"] == "GO" and summary["go"]
    assert texts["effective.mean"] == f"{summary['effective']['mean']:.1%}"
    assert set(json.loads(texts["figures"])) == set(CHARTS)
    (shares,) = [row for row in summary["systems"] if row["name"] == "this runtime"]
    drawn = json.loads(texts["figures"])["systems"]["data"]
    assert [bar["x"][-1] / 100 for bar in drawn] == pytest.approx(
        [shares["effective"], shares["commit"], shares["away"], shares["stalled"]]
    )


def _calm():
    history = msgspec.structs.replace(GOOD[0].history, strikes=[])
    return run(history=history)


@pytest.mark.parametrize("seeds, said", [(3, "run 2 of 3"), (1, "forced")])
def test_the_timeline_is_of_a_run_with_a_failure(seeds, said):
    history, which = run_to_draw([_calm(), *GOOD], seeds)
    assert history == GOOD[0].history and said in which


def test_no_timeline_is_drawn_if_no_run_has_a_failure():
    history, which = run_to_draw([_calm()], 1)
    text = page(_answer(), history, "fthsdp validate", which)
    assert 'id="timeline"' not in text and "timeline" not in json.loads(_Texts(text).found["figures"])


@pytest.mark.slow
@needs_a_browser
def test_a_browser_draws_every_chart_without_a_complaint(tmp_path):
    (tmp_path / "report.html").write_text(_page())
    became, complaints = opened((tmp_path / "report.html").as_uri(), tmp_path)
    assert not complaints
    assert _Texts(became).attributes["data-drawn"] == str(len(CHARTS))
    for chart in CHARTS:
        assert 'class="main-svg"' in became.partition(f'id="{chart}"')[2][:5000], chart
