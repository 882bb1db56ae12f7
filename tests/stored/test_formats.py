"""Tests that a file of a newer format is left unchanged, and refused in one line with file, number and
remedy."""

import json

import numpy as np
import pytest

import faultinject
from conformance.results import load as load_report
from emulator.fuzz.replay import read_case
from emulator.virtual.config.settings_file import make_settings
from emulator.virtual.results.run_folder import RunDir
from faultinject.checker import LogReader
from faultinject.journals.run_log import Folding, read_config, read_folding, write_folding
from fthsdp.commands.faults import _reached
from ftruntime.checkpoints import PlainStorage
from ftruntime.checkpoints.catalogue import read_seal
from ftruntime.checkpoints.inventory import checkpoints_of
from ftruntime.checkpoints.jobs import job_notes
from ftruntime.checkpoints.runs import write_skips
from ftruntime.driver.journal import Journal
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import history_of
from ftruntime.stores.durable import DurableRegister
from ftruntime.stores.query import connect
from ftruntime.system.formats import header, refusal, refusal_of_json
from tests.ftruntime.resume.chosen import newest

NEWER = 8
FILES = {
    "schedule.json": ({"schema": NEWER, "faults": []}, faultinject.load),
    "settings.json": ({"run_schema": NEWER}, lambda file: make_settings({}, file)),
    "summary.json": ({"schema": NEWER}, lambda file: RunDir(file.parent).summary()),
    "conformance.json": ({"format": NEWER, "backends": 3}, load_report),
    "case.json": ({"format": NEWER, "number": "one"}, read_case),
    "report.json": ({"format": NEWER, "points": []}, lambda file: _reached(file.parent)),
    "connect.json": ({"format": NEWER}, lambda file: connect(str(file.parent), "job")),
    "journals/job.json": ({"format": NEWER}, lambda file: read_config(file.parents[1])),
    "step-4/format.json": ({"format": NEWER}, lambda file: read_seal(file.parent)),
    "checkpoints-at": ({"format": NEWER}, lambda file: checkpoints_of(file.parent)),
    "launched.json": ({"format": NEWER}, lambda file: checkpoints_of(file.parent)),
    "job-1.json": ({"format": NEWER}, lambda file: job_notes(file.parent)),
    "skips.json": ({"format": NEWER}, lambda file: write_skips(file.parent, ())),
    "a.log": (header(NEWER), lambda file: list(LogReader(file))),
    "b.log": (header(NEWER), Journal),
    "store.wal": (b"FTWAL\0\0\10and more", lambda file: DurableRegister(file.parent)),
    "past/store.wal": (b"FTWAL\0\0\10and more", lambda file: list(history_of(file.parent))),
    "one/rank-00000.shard": (b"FTSHARD8", lambda file: PlainStorage(file.parents[1], 0).read("one", 0)),
}


@pytest.mark.parametrize("name", FILES)
def test_a_newer_format_is_refused_in_one_line(name, tmp_path):
    content, read = FILES[name]
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
    before = file.read_bytes()
    with pytest.raises(Exception) as caught:  # of many types: what counts is the line that a person reads
        read(file)
    said = caught.value.format_message() if hasattr(caught.value, "format_message") else str(caught.value)
    assert str(file) in said and f" {NEWER} is newer than " in said and "install a newer fthsdp" in said
    assert "\n" not in said and file.read_bytes() == before


def test_checkpoints_say_their_format_and_those_without_a_number_are_read(tmp_path):
    shelf = PlainStorage(tmp_path, 0)
    shelf.write("one", np.arange(5, dtype=np.uint8))
    assert list(shelf.read("one", 5)) == [0, 1, 2, 3, 4]
    (tmp_path / "one/recorded.json").write_text('{"step": 3, "lineage": "a", "ledger": [1]}')
    assert read_seal(tmp_path / "one").step == 3
    (tmp_path / "one/format.json").write_text('{"format": 1}')
    assert read_seal(tmp_path / "one").step == 3


def test_a_newest_checkpoint_with_a_newer_format_is_refused_and_not_skipped(tmp_path):
    for step, number in ((4, 1), (8, NEWER)):
        folder = tmp_path / f"step-{step}"
        folder.mkdir()
        (folder / "recorded.json").write_text(f'{{"step": {step}, "lineage": "a", "ledger": [1]}}')
        (folder / "format.json").write_text(f'{{"format": {number}}}')
    with pytest.raises(ValueError, match=r"step-8/format.json: format 8 is newer"):
        newest(tmp_path)


@pytest.mark.parametrize("number", [0, -1, True, "1", 1.0, None])
def test_an_invalid_format_number_is_reported(number):
    assert refusal(number, 1).endswith("is no number of a format; write 1")


def test_a_file_without_a_number_has_the_first_format():
    assert refusal_of_json(b'{"a": 1}', 1) == refusal_of_json(b"[3]", 1) == refusal_of_json(b"{", 1) == ""


def test_a_job_that_the_first_release_began_has_the_same_digest():
    """A replica that is configured otherwise than the store says is refused."""
    assert JobConfig().digest() == "f3500bbf92938d66"
    assert JobConfig(replicas=3, job="ä", lr_scaling="none").digest() != JobConfig().digest()


def test_folding_is_written_with_a_number_and_read_without_one(tmp_path):
    folding, file = Folding((0, 1), (1, 7), (0,)), tmp_path / "journals" / "folding.json"
    write_folding(tmp_path, folding)
    assert json.loads(file.read_text())["format"] == 1
    file.write_text('{"positions": [0, 1], "counts": [1, 7], "launched": [0]}')
    assert read_folding(tmp_path) == folding
    file.write_text('{"format": 2}')
    with pytest.raises(ConfigError, match="format 2 is newer than 1"):
        read_folding(tmp_path)
