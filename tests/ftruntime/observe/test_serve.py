"""Tests the live page of a job: what it sends, and who may read it."""

import json
import time
import urllib.error
import urllib.request
from threading import Thread

import pytest

from fthsdp.cli import main
from fthsdp.commands.status import frame
from ftruntime.observe.serve import LivePage, address
from ftruntime.protocol.errors import ConfigError
from tests.browser import needs_a_browser, opened

FACTS = {"title": "a job", "step": 3, "steps": 10, "facts": {"faults": "1"}}


@pytest.fixture
def page():
    with LivePage("0") as page:
        yield page


def _open(url, **headers):
    return urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=30)


def _next(events):
    """The next frame, past signs of life."""
    while not (line := events.readline()).startswith(b"data: "):
        assert line, "the stream has ended"
    return json.loads(line[6:])


def _refused(url, **headers):
    with pytest.raises(urllib.error.HTTPError) as refused:
        _open(url, **headers)
    return refused.value.code


def test_a_late_reader_gets_all_past_changes_and_then_new_ones(page):
    page.publish(1.0, ["up", "up"], **FACTS)
    page.publish(2.0, ["up", "up"], **FACTS)
    page.publish(3.0, ["up", "down"], **FACTS)
    with _open(f"{page.url}events") as events:
        first = _next(events)
        assert first["changes"] == [[1.0, ["up", "up"]], [3.0, ["up", "down"]]] and first["step"] == 3
        page.publish(4.0, ["up", "up"], **FACTS)
        assert _next(events) == {"time": 4.0, "states": ["up", "up"], **FACTS}
        page.close()
        assert _next(events)["ended"]


def test_the_page_loads_no_external_resources(page):
    with _open(page.url) as answer:
        assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
        text = answer.read().decode()
    assert "EventSource" in text and "--train" in text and "://" not in text


@pytest.mark.slow
@needs_a_browser
def test_a_browser_follows_the_job_to_its_end(page, tmp_path):
    """The server closes once it has a reader, so that the browser has no more to wait for."""
    page.publish(1.0, ["up", "down"], **FACTS)
    Thread(target=_close_when_read, args=(page,)).start()
    became, complaints = opened(page.url, tmp_path)
    assert not complaints and 'data-step="3"' in became
    assert "ENDED" in became and "step 3 of 10" in became and "faults" in became


def _close_when_read(page):
    end = time.monotonic() + 120
    while not page.readers and time.monotonic() < end:
        time.sleep(0.05)
    page.close()


def test_the_live_page_is_read_only(page):
    request = urllib.request.Request(page.url, data=b"stop", method="POST")
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.urlopen(request, timeout=30)
    assert refused.value.code == 501 and _refused(f"{page.url}../run") == 404


def test_another_web_site_cannot_read_the_page(page):
    """A name of its own for this address gives a page of it no more than a refusal."""
    assert page.url.startswith("http://127.0.0.1:") and not page.token
    assert _refused(page.url, Host="evil.example") == 403
    assert _open(page.url, Host="localhost:1").status == 200


def test_other_machines_need_the_token():
    with LivePage("0.0.0.0:0") as page:
        plain, _, token = page.url.partition("?token=")
        assert len(token) > 20 and _refused(plain) == 403 and _refused(f"{plain}?token=guess") == 403
        assert _refused(f"{plain}events") == 403 and _open(page.url).status == 200


@pytest.mark.parametrize("text", ["", "x", ":80", "70000", "host:", "-1"])
def test_an_invalid_address_is_refused(text):
    with pytest.raises(ConfigError, match="does not fit; write a port"):
        address(text)


def test_a_port_in_use_is_reported(page):
    with pytest.raises(ConfigError, match="choose another port"):
        LivePage(str(page.url.rstrip("/").rpartition(":")[2]))


def test_the_live_page_can_follow_an_emulation(tmp_path, capsys, monkeypatch):
    frames = []
    publish = LivePage.publish
    monkeypatch.setattr(LivePage, "publish", lambda *a, **facts: (frames.append(facts), publish(*a, **facts)))
    words = "emulate --replicas 2 --ranks-per-replica 2 --steps 40 --serve 0 -q --run-dir".split()
    with pytest.raises(SystemExit) as ended:
        main([*words, str(tmp_path / "run")])
    assert ended.value.code == 0 and "follow it on http://127.0.0.1:" in capsys.readouterr().err
    assert frames and frames[-1]["steps"] == 40 and frames[-1]["title"] == "2 replicas x 2 ranks"


def test_a_status_is_converted_to_a_frame_of_the_page():
    row = dict.fromkeys(("replica", "incarnation", "step", "host_count", "given_up"), 0)
    row |= {"phase": "", "cause": "", "hosts": []}
    found = {
        "job": "llama",
        "status": "open",
        "step": 7,
        "round": 9,
        "step_seconds": 2.0,
        "lost_seconds": {"detect": 1.5, "retry": 0.5},
        "replicas": [row | {"state": "up"}, row | {"state": "down"}],
        "failures": [{"time": 0.0, "culprit": 1, "cause": "killed", "seen_by": ["launcher"]}],
    }
    shown = frame(found)
    assert (shown["step"], shown["states"]) == (7, ["up", "down"])
    assert shown["facts"]["time lost"] == "2.0 s"
    assert [cells[1:3] for cells in shown["tables"][0]["rows"]] == [["1", "killed"]]
