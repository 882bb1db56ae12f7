"""examples/backends, installed outside the checkout: a job trains on its back ends."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from conformance.broken import Misuse
from conformance.stores import Place, Served
from fthsdp.commands.status import status
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import StoreContent, StoreUnavailable, Where, where
from ftruntime.system import plugins
from ftruntime.wire import Endpoint
from tests.processes import Processes

ROOT = Path(__file__).resolve().parents[2]


def register(site, name, groups):
    """The metadata that pip writes for a package with these entry points."""
    info = site / f"{name}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: {name}\nVersion: 1.0\n")
    lines = [
        line for group, points in groups.items() for line in (f"[{group}]", *map("=".join, points.items()))
    ]
    (info / "entry_points.txt").write_text("\n".join(lines))


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = shutil.copytree(ROOT / "examples/backends", tmp_path / "site")
    register(site, "acme", tomllib.loads((site / "pyproject.toml").read_text())["project"]["entry-points"])
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(site), str(ROOT)]))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return site


def test_plugin_store_addresses_are_parsed(site):
    for text, found in {
        "sqlite:///a/b,c:1": Where((), "sqlite", "/a/b,c:1"),
        "acme.store:connect://b.db": Where((), "acme.store:connect", "b.db"),
        "sqlite://a:1,[::1]:2/0?x=y://z": Where(
            (Endpoint("a", 1), Endpoint("::1", 2)), "sqlite", "/0?x=y://z"
        ),
    }.items():
        assert (where(text), str(found)) == (found, text)


def test_a_plugin_that_cannot_be_used_is_refused_in_one_line(site):
    register(site, "other", {plugins.STORES: {"sqlite": "other:connect"}})
    for kind, line in {
        "sqlit": "KIND one of embedded, etcd, sqlite, or MODULE:NAME",
        "sqlite": "several packages register 'sqlite': write acme.store:connect or other:connect",
        "acne:connect": "acne:connect cannot be loaded (ModuleNotFoundError",
        "acme.store:open": "has no attribute 'open'",
        "acme.store:SqliteBackend": "must be callable with (loop, options, callbacks)",
        "acme.store:KEPT": "must be callable",
    }.items():
        with pytest.raises(ConfigError) as refusal:
            where(f"{kind}://x")
        assert line in str(refusal.value) and "\n" not in str(refusal.value)


def test_a_factory_that_gives_no_client_is_refused(site):
    (site / "no_client.py").write_text("def connect(loop, options, callbacks): return options")
    with pytest.raises(Misuse, match="gives a StoreOptions without up, reason, ask, "):
        Place(Served.at("no_client:connect://x")).member()


def test_a_store_that_cannot_be_reached_is_one_line_with_its_reason(site):
    place = Place(Served.at(f"sqlite://{site}/no/such/folder"), patience_s=0.2)
    with pytest.raises(Misuse, match=r"no connection to the store within 0\.2 s: .+"):
        place.member()
    place.close()


def test_damaged_or_newer_store_content_is_refused():
    stored = bytes(StoreContent())
    with pytest.raises(StoreUnavailable, match="is damaged"):
        StoreContent(stored[:-1])
    with pytest.raises(StoreUnavailable, match="has format 2"):
        StoreContent(stored.replace(b"\x01", b"\x02", 1))


@pytest.mark.slow
def test_a_job_survives_a_kill_with_a_plugin_store_and_all_reduce(site, tmp_path, monkeypatch):
    from tests.ftruntime.train.running import SMALL, end_equal, held

    monkeypatch.setenv("FTHSDP_SUMS", "acme.all_reduce:FileAllReduce")
    monkeypatch.setenv("FTHSDP_TOKEN", "a token of the tests, long enough")
    store = f"sqlite://{tmp_path}/job.db"
    script = [
        *held(1, 2),
        ROOT / "examples/train_lm.py",
        *SMALL,
        "--samples",
        2,
        "--steps",
        30,
        "--save",
        "p",
    ]
    with Processes(tmp_path) as job:
        job.fthsdp(
            "launch", "--replicas", 2, "--rest", 0.2, "--store", store, "--folder", "run", "--", *script
        )
        job.until_printed("replica 1 is held")
        job.rank(1, 0).kill()
        assert job.statuses() == [0], job.output
    assert "replica 1, restart 1: done" in job.output
    assert end_equal(tmp_path / "p.0", tmp_path / "p.1")
    assert list(tmp_path.glob("acme-*/*-0.ready")), "the killed rank's inbox has gradients of replica 0"
    assert json.loads(CliRunner().invoke(status, [store, "--json"]).output)["step"] == 30


@pytest.mark.slow
def test_the_example_back_ends_are_certified(site):
    command = [sys.executable, "-m", "pytest", "-q", "--certified", "--conformance-report=report"]
    ran = subprocess.run(command, cwd=site, capture_output=True, text=True, timeout=600)
    assert ran.returncode == 0, ran.stdout
    checks = json.loads((site / "report/report.json").read_text())["checks"]
    assert len({check["backend"] for check in checks if check["outcome"] == "passed"}) == 3
    assert [check["outcome"] for check in checks].count("does not apply") == 4
