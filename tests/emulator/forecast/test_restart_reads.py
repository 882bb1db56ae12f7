"""A forecast counts each pass of a restart through the storage."""

import pytest

from emulator.forecast.availability import long_term_losses
from emulator.forecast.job_file import read_job

from .made_up import ROOT


@pytest.mark.parametrize(
    ("replicas", "optimizer", "bytes_read"), [(1, "adamw", 12 + 4), (1, "sgd", 8 + 4), (4, "adamw", 4)]
)
def test_a_restart_reads_the_initial_weights_and_a_sole_replica_a_checkpoint(replicas, optimizer, bytes_read):
    def lost(gbytes):
        settings = [f"layout.replicas={replicas}", f"model.optimizer={optimizer}", "model.parameters=8e9"]
        settings += ["failures.mtbf=10h", f"checkpoints.storage_gbytes={gbytes}"]
        job = read_job(ROOT / "examples/jobs/one-replica.yaml", settings=settings)
        return sum(long_term_losses(job).values())

    assert lost(0.5) - lost(1) == pytest.approx(8 * bytes_read / replicas / 36_000)
