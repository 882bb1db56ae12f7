"""Jobs that release 0.11 stored under the Trainer's aliases continue after the changelog's upgrade steps."""

import json
import os
import tarfile
from pathlib import Path

import pytest

from tests.stored.store_aliases import KINDS, STEPS, STORED_STEPS, train


@pytest.mark.slow
@pytest.mark.forks
@pytest.mark.parametrize("kind", KINDS)
def test_an_upgraded_script_ends_as_the_old_one_does_without_an_interruption(tmp_path, kind):
    with tarfile.open(Path(__file__).with_name("aliases.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    expected = json.loads((tmp_path / kind / "uninterrupted.json").read_text())
    end = train(tmp_path / kind, STEPS, os.environ | {"UPGRADED": "1"})
    assert end["trained"] == list(range(STORED_STEPS, STEPS))
    assert end["averaged"] == expected["averaged"] == list(range(1, STEPS + 1))
    assert end["tensors"] == pytest.approx(expected["tensors"], abs=2e-6)  # processors round differently
