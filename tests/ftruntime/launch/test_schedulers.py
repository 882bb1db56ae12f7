"""The examples for schedulers. ``benchmarks/cluster/schedulers.py`` runs those that need Slurm or Ray."""

import contextlib

import pytest

from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.stores.test_guarded import answers

from .schedulers import EXAMPLES, assert_saved, lose_a_host, made_hosts, manifests, start_pods

pytestmark = pytest.mark.slow


def test_manifests_fit_the_schemas_of_kubernetes():
    validator = pytest.importorskip("kubernetes_validate")
    parts = [part for file in sorted(EXAMPLES.glob("*.yaml")) for part in manifests(file.read_text())]
    for part in parts:
        validator.validate(part, "1.34", strict=True)
    parts[-1]["spec"]["paralelism"] = 1
    with pytest.raises(validator.ValidationError):
        validator.validate(parts[-1], "1.34", strict=True)


@pytest.mark.real_time
def test_the_pods_replace_a_lost_host_and_a_hung_rank_and_save_on_notice(tmp_path):
    with namespace(), made_hosts(tmp_path) as hosts:
        job = Launched(tmp_path / "run", f"{hosts[0].address}:29651", FTHSDP_HANG_SECONDS="20")
        with contextlib.closing(job):
            launcher = start_pods(job, hosts[0], hosts)
            job.all_train()
            assert [host.listening() for host in hosts] == [{host.address} for host in hosts]
            meeting = job.rank(0, 0).environ()
            assert not answers(meeting["MASTER_ADDR"], meeting["MASTER_PORT"])
            lose_a_host(job, hosts)
            job.all_train(15)  # all ranks have timed some steps
            with job.restarting(1):
                (job.folder / "hang_copying-1-1").touch()
                job.until(lambda: "in stuck_call" in " ".join(job.status()["waits"]), every_s=0.5)
            assert ": its copying thread has been busy for 20 s in stuck_call" in job.output
            launcher.terminate()
            assert {job.exit_status(process) for process in job.processes} == {1, -9}
            assert_saved(job)
            assert job.exit_status(job.fthsdp("check", job.folder)) == 0, job.output[-3000:]
