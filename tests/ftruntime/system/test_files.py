"""Files read alike in whichever encoding their editor has saved them."""

import os
from pathlib import Path

import pytest

import faultinject
from emulator.virtual.config.settings_file import make_settings
from ftruntime.system.files import decoded, remove_result

ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "cp1252")


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_text_is_decoded(encoding):
    text = "time (µs);cost\r\n" + "1’000\xa0µs;€\r\n" * 30
    assert decoded(text.encode(encoding)) == text


def test_an_empty_file_is_decoded_without_a_warning(caplog):
    assert decoded(b"") == "" and not caplog.records


def test_a_byte_that_no_encoding_has_spoils_only_itself():
    assert decoded(b"gpu-1,\x81,12:00").split(",")[::2] == ["gpu-1", "12:00"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_settings_and_schedules_are_read(tmp_path, encoding):
    (settings := tmp_path / "job.toml").write_text("# größer\nreplicas = 5\n", encoding)
    assert make_settings({}, settings).replicas == 5
    crash = '{"kind": "crash", "rank": [1, 0], "at": 5}'
    (schedule := tmp_path / "faults.json").write_text(f'{{"schema": 1, "faults": [{crash}]}}', encoding)
    assert faultinject.load(schedule).faults[0].rank == (1, 0)


def test_an_earlier_result_is_removed_but_no_device_or_open_output(tmp_path):
    result, pipe, link, log = (tmp_path / name for name in ("out.json", "null", "latest.json", "log"))
    result.write_text("{}")
    os.mkfifo(pipe)
    with log.open("w") as output:
        link.symlink_to(log)
        for path in (link, pipe, result, Path(f"/dev/fd/{output.fileno()}"), tmp_path / "missing", None):
            remove_result(path)
    assert sorted(tmp_path.iterdir()) == [log, pipe]


@pytest.mark.parametrize("folder", ["/dev/fd", "/proc/self/fd"])
def test_a_link_to_an_open_output_stays(tmp_path, folder):
    log, link, outer = (tmp_path / name for name in ("log", "stdout", "out.json"))
    with log.open("w") as output:
        link.symlink_to(f"{folder}/{output.fileno()}")
        outer.symlink_to(link.name)
        remove_result(outer)
        remove_result(link)
        outer.write_text("{}")
    assert outer.is_symlink() and link.is_symlink() and log.read_text() == "{}"
