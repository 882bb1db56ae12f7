"""Programs that follow the manual are not refused."""

import pytest

from tests.ftruntime.train.honest_programs import PROGRAMS


@pytest.mark.parametrize("name", PROGRAMS)
def test_an_honest_program_trains(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    PROGRAMS[name]()
    assert any(tmp_path.rglob("step-12-*"))
