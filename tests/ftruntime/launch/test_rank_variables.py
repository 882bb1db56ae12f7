"""The variables that the launcher gives a rank for torch, gloo and NCCL."""

from ftruntime.launch.hosts import Assignment
from ftruntime.launch.ranks.local_ranks import JobSpec, job_variables, rank_variables
from ftruntime.wire import Endpoint


def variables(tmp_path, ranks, position, missing=()):
    spec = JobSpec("job", 2, ranks, 8, "", str(tmp_path), "", False)
    work = Assignment(1, 0, 0, ranks, Endpoint("127.0.0.1", 1), missing)
    return job_variables(spec, "", "127.0.0.1") | rank_variables(spec, work, position)


def test_a_large_replica_opens_no_full_mesh_of_gloo(tmp_path):
    assert [variables(tmp_path, ranks, 0)["TORCH_GLOO_LAZY_INIT"] for ranks in (16, 8192)] == ["0", "1"]


def test_a_rank_learns_its_node_and_interface_as_under_torchrun(tmp_path, monkeypatch):
    names = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "NCCL_SOCKET_IFNAME")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    given = variables(tmp_path, 24, 10, missing=(0, 9))
    assert [given[name] for name in names] == ["2", "7", "1", "=lo"]
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "ib")
    assert variables(tmp_path, 24, 10)["NCCL_SOCKET_IFNAME"] == "ib"
