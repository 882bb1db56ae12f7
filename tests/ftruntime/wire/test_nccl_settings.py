"""The network settings that a site has for NCCL reach UCX."""

import os

import pytest

from ftruntime.ftar.transport import ucx
from ftruntime.protocol.errors import ConfigError
from ftruntime.wire import nccl_settings

PORTS = ["mlx5_1:1", "mlx5_1:2", "mlx5_10:1", "mlx5_bond_0:1"]


@pytest.mark.parametrize(
    "choice, chosen",
    [
        ("", PORTS),
        ("mlx5", PORTS),
        ("mlx5_1", PORTS[:3]),
        ("=mlx5_1", PORTS[:2]),
        ("=mlx5_1:2,mlx5_10:1", PORTS[1:3]),
        ("^mlx5_bond", PORTS[:3]),
        ("^=mlx5_1,mlx5_4", PORTS[2:]),
    ],
)
def test_ports_are_chosen_by_the_syntax_of_nccl_ib_hca(choice, chosen):
    assert nccl_settings.chosen_ports(PORTS, {"NCCL_IB_HCA": choice}) == chosen


def test_a_choice_without_any_port_is_refused_only_where_there_are_ports():
    with pytest.raises(ConfigError, match=r"NCCL_IB_HCA is 'ibp'.*mlx5_1:1.*UCX_NET_DEVICES"):
        nccl_settings.chosen_ports(PORTS, {"NCCL_IB_HCA": "ibp"})
    assert nccl_settings.chosen_ports([], {"NCCL_IB_HCA": "ibp"}) == []


def test_files_and_variables_of_nccl_reach_ucx_unless_it_has_its_own(tmp_path, monkeypatch):
    for folder in ("infiniband/mlx5_0/ports/1", "infiniband/storage_0/ports/1", "net/lo"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "site").write_text(
        "# RoCE\nNCCL_IB_HCA==mlx5_0\nNCCL_IB_TC=41\nNCCL_IB_GID_INDEX=1\nNCCL_IB_SL=2\n"
    )
    (tmp_path / "user").write_text("NCCL_IB_TC=106\r\n")
    monkeypatch.setattr(nccl_settings, "SITE_FILE", tmp_path / "site")
    variables = {"NCCL_CONF_FILE": str(tmp_path / "user"), "NCCL_IB_GID_INDEX": "3", "UCX_IB_SL": "5"}
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", variables)
        patch.setattr(ucx, "RDMA_DEVICES", tmp_path / "infiniband")
        ucx.configure("127.0.0.1")
    assert {name: value for name, value in variables.items() if name.startswith(("UCX_IB", "UCX_NET"))} == {
        "UCX_NET_DEVICES": "mlx5_0:1,lo",
        "UCX_IB_TRAFFIC_CLASS": "106",
        "UCX_IB_GID_INDEX": "3",
        "UCX_IB_SL": "5",
    }
