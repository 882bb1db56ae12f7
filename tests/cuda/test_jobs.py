"""The GPU back ends under a CUDA build of torch, on a stand-in for the driver (ftar/README.md)."""

import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import ROOT, Processes, free_port

HERE = Path(__file__).parent
PATIENCE_S = 400
pytestmark = pytest.mark.slow


def phases(output):
    """How many replicas trained, for each stretch of steps since both first did."""
    counts = "".join(count for count, _ in itertools.groupby(re.findall(r"step \d+ had (\d)", output)))
    return counts.lstrip("1")


def output_of_a_job(folder, ranks, variables):
    """Run job.py until replica 0 trains alone for the second time, and return all that the job printed."""
    (folder / "nics/mlx5_0").mkdir(parents=True)
    with Processes(folder, **variables, FTHSDP_NOTICE_SECONDS="0") as job:
        job.patience_s = PATIENCE_S
        job.fthsdp("launch", "--replicas", 2, "--ranks", ranks, "--", HERE / "job.py")
        job.runs_until(lambda: phases(job.output) == "2121")
        return job.output


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("sums", "ranks"), [("ftar", 2), ("", 2), ("nccl", 1)], ids=["ftar-fsdp", "nccl-fsdp", "nccl"]
)
def test_a_replica_trains_on_through_a_kill_and_a_hang_of_the_other(stand_in, tmp_path, sums, ranks):
    output = output_of_a_job(tmp_path, ranks, {**stand_in, "FTHSDP_SUMS": sums})
    assert re.search(r"recorded: .*nccl\w*:all_?reduce", output), "no hang could be examined"
    processes = re.findall(r"rank (\d)/(\d) is process (\d+), forked", output)
    assert sorted(replica for replica, _, _ in processes) == sorted("011" * ranks), output
    for replica, rank, process in processes:
        gpus = set(re.findall(rf"stand-in {process}: context on GPU (\d)", output))
        own = str(int(replica) * ranks + int(rank))
        assert gpus == {own}
    (survivor,) = (process for replica, rank, process in processes if replica == rank == "0")
    facts = re.findall(rf"stand-in {survivor}: (.*)", output)
    assert ("reduce-scatter among 2 ranks" in facts) == (ranks == 2)
    assert output.count(f"the job sums by {sums or 'nccl'}") == 1
    assert output.count(f"sums by {sums or 'nccl'}, as the job does") == 1
    if sums != "ftar":
        assert "communicator aborted" in facts and "Watchdog" not in output
    else:
        assert facts.count("module loaded") == 1, "a second one would wait for the running kernel"
        assert not re.search("loading waited|is blocked with", "\n".join(facts))
        assert "flush with scope 100" in facts and "CUDA IPC" not in output
        assert re.search(r"WARNING .* rank 0 of replica 0 \(cuda:0 of .*through host memory", output)


@pytest.mark.real_time
def test_a_replica_with_a_full_cache_trains_on_through_deaths_while_nccl_connects(stand_in, tmp_path):
    variables = {"STAND_IN_GPU_MIB": "4096", "STAND_IN_CONNECT_MS": "200", "FTHSDP_NOTICE_SECONDS": "0"}
    with Processes(tmp_path, **stand_in, **variables, TORCH_NCCL_NONBLOCKING_TIMEOUT="3600") as job:
        job.fthsdp("launch", "--replicas", 2, "--", HERE / "nccl_job.py", "deaths")
        job.runs_until(lambda: phases(job.output) == "212" or "no memory" in job.output)
    assert re.findall(r"dies in phase (\d)", job.output) == ["1", "2"], job.output
    assert job.output.count("replica 0 starts") == 1 and "no memory" not in job.output
    assert "freed communicator" not in job.output


@pytest.mark.real_time
def test_a_job_returns_to_nccl_after_an_outage_and_a_spare_replaces_a_dead_nic(stand_in, tmp_path):
    port = free_port()
    outage = [tmp_path / f"dead-nic-{host}" for host in "abc"]
    with Processes(
        tmp_path, **stand_in, FTHSDP_TOKEN="the token of this test", FTHSDP_HANG_SECONDS="600"
    ) as job:
        job.patience_s = PATIENCE_S

        def start_node(host):
            job.fthsdp("node", f"127.0.0.1:{port}", "--host", host, "--", HERE / "nccl_job.py")

        options = f"--replicas=3 --ranks=1 --ranks-per-node=1 --interface=lo --port={port}".split()
        job.fthsdp("launch", *options, f"--store-port={free_port()}")
        for host, dead_nic in zip("abc", outage, strict=True):
            dead_nic.touch()
            start_node(host)
        job.until_printed("had 3")
        job.until_printed("the job sums through host memory")  # a node relays it, so it may come later
        for dead_nic in outage:
            dead_nic.unlink()
        job.until_printed("the job sums by nccl")
        start_node("d")
        outage[0].touch()
        job.runs_until(lambda: "had 3" in job.output.partition("starts on host d")[2])
    assert sorted(re.findall(r"starts on host (\w)", job.output)) == list("abcd"), job.output
    assert re.findall(r"keeps failing on host (\w)", job.output) == ["a"]
    assert job.output.count("the job sums") == 2


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("fault", "wait", "blocks_all", "replicas"),
    [
        ("backward", "synchronize", False, 3),
        ("backward", "empty_cache", False, 2),
        ("backward", "empty_cache", True, 3),
        ("killed", "empty_cache", False, 2),
        ("forward", "with-the-gil", False, 2),
    ],
)
def test_replicas_that_wait_for_their_device_go_on_without_one_that_hangs(
    stand_in, tmp_path, fault, wait, blocks_all, replicas
):
    healthy = [replica for replica in range(replicas) if replica != 1]
    variables = {"FTHSDP_NOTICE_SECONDS": "0", "FTHSDP_HANG_SECONDS": "1000"}
    if blocks_all:
        variables["STAND_IN_FREE_BLOCKS_ALL"] = "1"
    with Processes(tmp_path, **stand_in, **variables) as job:
        job.fthsdp("launch", "--replicas", replicas, "--", HERE / "stalling_job.py", fault, wait)
        job.runs_until(lambda: all(f"replica {replica} has step 6" in job.output for replica in healthy))
        output = job.output
    for replica in healthy:
        assert output.count(f"replica {replica} starts") == 1, output
        assert f"replica {replica} has step 5 with {len(healthy)}" in output, output
    accused = set(re.findall(r"replica [02] accuses \[(.+)\]", output))
    assert accused == (set() if fault == "killed" else {"1"}), output
    if wait == "empty_cache":  # the thread that sums was stuck too
        assert re.search("watchdog of replica [02] aborts", output), output
    assert "freed communicator" not in output


@pytest.mark.real_time
def test_replicas_with_different_numbers_of_early_buckets_may_run_a_long_body(stand_in, tmp_path):
    with Processes(tmp_path, **stand_in, FTHSDP_SUMS="nccl") as job:
        job.patience_s = PATIENCE_S
        job.fthsdp("launch", "--replicas", 3, "--max-restarts", 0, "--", HERE / "uneven_job.py")
        assert job.statuses() == [0], job.diagnosis()
    counts = sorted(re.findall(r"replica (\d) has started (\d+) of (\d+)", job.output))
    _, started, ready = ([*map(int, column)] for column in zip(*counts, strict=True))
    assert 0 < ready[1] < ready[0] == ready[2] and started == [ready[1]] * 3, job.output
    assert "fails:" not in job.output


@pytest.mark.parametrize(
    ("setting", "tensors"),
    [("expandable_segments:True", "several allocations"), ("backend:cudaMallocAsync", "without a context")],
)
def test_a_nic_can_register_the_slots_with_any_allocator(stand_in, tmp_path, setting, tensors):
    with Processes(tmp_path, **stand_in, PYTORCH_CUDA_ALLOC_CONF=setting) as job:
        job.patience_s = PATIENCE_S
        job.fthsdp("launch", "--replicas", 2, "--max-restarts", 0, "--", HERE / "slots_job.py")
        assert job.statuses() == [0], job.diagnosis()
    assert re.findall(r"slots are (.*), and tensors (.*)", job.output) == [("plain", tensors)] * 6
    assert "the job sums by ftar" in job.output


def test_each_rank_starts_on_its_nearest_nic_and_stores_no_secret(stand_in, tmp_path):
    (tmp_path / "class/net/lo").mkdir(parents=True)
    for nic in range(3):
        (tmp_path / f"class/infiniband/mlx5_{nic}/ports/1").mkdir(parents=True)
        (tmp_path / f"class/infiniband/mlx5_{nic}/device").symlink_to(tmp_path / f"0000:1{nic}:00.0/nic")
    script = [HERE / "nic_job.py", "--unusual-name", "Zq81xT0p"]
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--", *script]
    subprocess.run(command, cwd=tmp_path, env=os.environ | stand_in, timeout=PATIENCE_S, check=True)
    assert [(tmp_path / f"ports-{gpu}").read_text() for gpu in range(2)] == ["mlx5_0:1", "mlx5_1:1"]
    stored = b"".join(file.read_bytes() for file in (tmp_path / "run").rglob("*") if file.is_file())
    assert b"--unusual-name" in stored and b"Zq81xT0p" not in stored


NO_ROUTE = "UCX: .*No route to host"


@pytest.mark.parametrize(
    ("replicas", "cut", "sums", "argument", "trained", "said"),
    [
        (3, "", "", "one-gpu", 3, "the job sums through host memory, because replicas . and . share a GPU"),
        (4, "23", "", "", 4, f"WARNING .* the job sums by nccl, because ftar failed .*{NO_ROUTE}"),
        (3, "0", "", "", 2, f"sums by ftar[\\s\\S]*without replica 0, which was in 0 of .*{NO_ROUTE}"),
        (2, "1", "ftar", "", 0, f"ERROR .* no all-reduce works: .*{NO_ROUTE}"),
    ],
    ids=["one GPU", "two islands", "one bad host", "the user's choice"],
)
def test_a_job_finds_an_all_reduce_that_works_or_ends(
    stand_in, tmp_path, replicas, cut, sums, argument, trained, said
):
    script = [HERE / "choosing_job.py", argument]
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", str(replicas), "--", *script]
    variables = os.environ | stand_in | {"STAND_IN_CUT": cut, "FTHSDP_SUMS": sums}
    with (tmp_path / "output").open("w") as log:
        status = subprocess.call(
            command, cwd=tmp_path, env=variables, stdout=log, stderr=log, timeout=PATIENCE_S
        )
    output = (tmp_path / "output").read_text()
    assert re.search(said, output) and output.count("the job sums") == bool(trained), output
    steps = [str(trained)] * 12 if trained else []
    assert (status == 0, re.findall(r"step \d+ had (\d)", output)) == (bool(trained), steps), output


def test_a_job_whose_two_ucx_cannot_be_kept_apart_sums_by_nccl_and_says_why(stand_in, tmp_path):
    jemalloc = next(ROOT.glob(".venv/other-ucx/usr/lib/*/libjemalloc.so.2"), None)
    if jemalloc is None:
        pytest.skip("needs Debian's UCX and jemalloc: .ci/install")
    libraries = {
        "LD_LIBRARY_PATH": f"{stand_in['LD_LIBRARY_PATH']}:{jemalloc.parent}",
        "LD_PRELOAD": f"{stand_in['LD_PRELOAD']} libucp.so.0 {jemalloc}",
    }
    with Processes(tmp_path, **stand_in | libraries) as job:
        job.patience_s = PATIENCE_S
        job.fthsdp("launch", "--replicas", 2, "--max-restarts", 0, "--", HERE / "choosing_job.py")
        assert job.statuses() == [0], job.diagnosis()
    assert re.search("the job sums by nccl.*libucs.so.0.*libjemalloc.so.2.*LD_PRELOAD", job.output), (
        job.output
    )
    assert re.findall(r"step \d+ had (\d)", job.output) == ["2"] * 12
