"""Each job file of the examples, as it is. That takes minutes, so only ``.ci/full forecasts`` runs it."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from fthsdp.cli import main

JOBS = sorted((Path(__file__).parents[3] / "examples/jobs").glob("*.yaml"))


@pytest.mark.parametrize("job", JOBS, ids=lambda job: job.stem)
def test_a_shipped_job_is_a_go(job, tmp_path):
    result = CliRunner().invoke(main, ["validate", str(job), "--quiet", "--out", str(tmp_path)])
    assert result.exit_code == 0 and result.stdout.startswith("GO"), result.output
