"""What a rank says about the transport of its gradients."""

import os
import resource
import subprocess
import sys
from importlib.util import find_spec

import pytest

from ftruntime.ftar.transport import ucx
from ftruntime.ftar.transport.nixl_wire import ucx_library
from ftruntime.protocol.errors import ConfigError
from tests.processes import ROOT
from tests.verbs.guest import library_path

TCP = [ucx.Transport("tcp", "eth0"), ucx.Transport("ud_verbs", "mlx5_0:1")]
RDMA = [*TCP, ucx.Transport("rc_mlx5", "mlx5_0:1"), ucx.Transport("dc_mlx5", "mlx5_0:1")]


def add_nic(devices, name, driver):
    (devices / name / "device" / driver).mkdir(parents=True)
    (devices / name / "device/driver").symlink_to(driver)


@pytest.mark.skipif(find_spec("nixl") is None, reason="needs nixl")
def test_the_real_ucx_lists_the_transports_that_its_settings_allow(monkeypatch):
    library = ucx_library()
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    assert ucx.describe(ucx.transports(library)) == "TCP on lo"
    monkeypatch.setenv("UCX_TLS", "rc")
    with pytest.raises(ConfigError, match="no transport with UCX_TLS=rc and UCX_NET_DEVICES=lo"):
        ucx.transports(library)


@pytest.mark.skipif(find_spec("nixl") is None, reason="needs nixl")
def test_a_process_that_has_used_ucx_beside_the_systems_verbs_exits_without_a_crash(monkeypatch):
    if not (packages := ROOT / ".venv/verbs/packages").exists():
        pytest.skip("needs Debian's verbs providers: .ci/verbs download")
    monkeypatch.setenv("LD_LIBRARY_PATH", library_path(packages))
    program = f"from {ucx.__name__} import *; configure(); transports({str(ucx_library())!r})"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


@pytest.mark.parametrize(
    "found, has_card, locked_bytes, said",
    [
        (RDMA, True, -1, ""),
        (RDMA, True, 8 << 20, "RDMA may fail, because only 8192 KiB may be locked"),
        (TCP, False, -1, "has no RDMA NIC"),
        (TCP, True, 65536, "; only 64 KiB may be locked: set ulimit -l unlimited"),
        (TCP, True, -1, "UCX uses none of the host's RDMA NICs"),
    ],
)
def test_a_rank_without_rdma_is_warned_with_the_reason(
    tmp_path, monkeypatch, found, has_card, locked_bytes, said
):
    monkeypatch.setattr(resource, "getrlimit", lambda which: (locked_bytes, locked_bytes))
    monkeypatch.setattr(ucx, "_may_lock_all", lambda: False)
    monkeypatch.setattr(ucx, "reaches_gpus", lambda library: True)
    if has_card:
        add_nic(tmp_path, "mlx5_0", "mlx5_core")
    warning = ucx.warning(found, None, tmp_path)
    assert said in warning and bool(warning) == bool(said)
    assert ucx.describe(found) == ("RDMA on mlx5_0:1" if found is RDMA else "TCP on eth0")


@pytest.mark.parametrize(
    ("driver", "setting", "warned"), [(True, "try", False), (False, "try", True), (True, "no", True)]
)
def test_a_rank_whose_nics_cannot_reach_gpu_memory_is_warned(monkeypatch, driver, setting, warned):
    monkeypatch.setenv(ucx.GPU_DIRECT, setting)
    monkeypatch.setattr(
        ucx, "transports", lambda _: RDMA if driver or os.environ[ucx.GPU_DIRECT] != "yes" else TCP
    )
    assert ("GPUDirect RDMA is off" in ucx.warning(RDMA, None)) == warned
    assert os.environ[ucx.GPU_DIRECT] == setting


@pytest.mark.parametrize(
    ("has_peermem", "gpu_exports", "setting", "reaches"),
    [
        (False, False, None, False),
        (True, False, None, True),
        (False, True, None, True),
        (False, True, "n", False),
    ],
)
def test_gpu_direct_needs_peermem_or_a_gpu_that_exports_dma_bufs(
    tmp_path, monkeypatch, has_peermem, gpu_exports, setting, reaches
):
    def transports(library):
        has_cuda = gpu_exports or os.environ.get(ucx.DMA_BUF) != "yes"
        return [*RDMA, ucx.Transport("cuda_copy", "cuda")] if has_cuda else RDMA

    monkeypatch.setattr(os, "environ", {ucx.DMA_BUF: setting} if setting else {})
    monkeypatch.setattr(ucx, "transports", transports)
    monkeypatch.setattr(ucx, "PEER_MEMORY_MODULES", [tmp_path if has_peermem else tmp_path / "absent"])
    assert ucx.reaches_gpus(None) == reaches
    assert os.environ.get(ucx.DMA_BUF) == setting


@pytest.mark.parametrize(
    ("driver", "from_wheel", "preloaded", "advised"),
    [
        ("bnxt_en", True, "", True),
        ("mlx5_core", True, "", False),
        ("bnxt_en", False, "", False),
        ("bnxt_en", True, "libibverbs.so.1", False),
    ],
)
def test_a_nic_without_a_provider_in_the_wheel_is_named_with_the_remedy(
    tmp_path, monkeypatch, driver, from_wheel, preloaded, advised
):
    monkeypatch.setenv("LD_PRELOAD", preloaded)
    add_nic(tmp_path / "nics", "roce0", driver)
    if from_wheel:
        (tmp_path / "libibverbs-0123.so.1").touch()
    reason = ucx.why_no_gpu_direct(TCP, tmp_path / "libucp.so", tmp_path / "nics")
    assert ("roce0" in reason and "LD_PRELOAD=libibverbs.so.1" in reason) == advised


def test_a_rank_whose_efa_devices_are_not_used_is_sent_to_libfabric_or_nccl(tmp_path):
    add_nic(tmp_path, "rdmap0", "efa")
    assert "FTHSDP_NIXL_BACKEND=libfabric" in ucx.warning([ucx.Transport("tcp", "eth0")], None, tmp_path)


@pytest.mark.parametrize(
    ("switch", "index", "given", "expected"),
    [
        ("0000:10:01.0", 0, None, "mlx5_0:1"),
        ("0000:20:01.0", 2, None, "mlx5_1:1"),
        ("0000:20:01.0", 3, None, "mlx5_2:1"),
        ("0000:20:01.0", 3, "mlx5_0:1", "mlx5_0:1"),
        ("0000:30:01.0", 4, None, None),
    ],
)
def test_a_rank_keeps_to_one_nic_at_the_switch_of_its_gpu(
    tmp_path, monkeypatch, switch, index, given, expected
):
    monkeypatch.setattr(os, "environ", {"UCX_NET_DEVICES": given} if given else {})
    for number, above in enumerate(["0000:10:01.0", "0000:20:01.0", "0000:20:01.0"]):
        (tmp_path / f"mlx5_{number}/ports/1").mkdir(parents=True)
        (tmp_path / f"mlx5_{number}/device").symlink_to(
            tmp_path / "pci0000:00" / above / f"0000:4{number}:00.0"
        )
    found = [ucx.Transport("rc_mlx5", f"mlx5_{number}:1") for number in range(3)]
    monkeypatch.setattr(ucx, "RDMA_DEVICES", tmp_path)
    monkeypatch.setattr(ucx, "transports", lambda library: found)
    ucx.configure("127.0.0.1", ucx.Gpu(index, tmp_path / "pci0000:00" / switch / "0000:50:00.0", None))
    assert os.environ.get("UCX_NET_DEVICES") == expected


FAST, SLOW, ROCE = (400, "InfiniBand"), (100, "Ethernet"), (400, "Ethernet")


def configured(folder, monkeypatch, nics, **variables):
    """Return the variables for GPU 1 at switch 0. ``nics`` has each NIC's switch, rate and link layer."""
    monkeypatch.setattr(os, "environ", variables)
    (folder / "net/lo").mkdir(parents=True)
    for number, (switch, (rate, layer)) in enumerate(nics):
        (port := folder / f"infiniband/mlx5_{number}/ports/1").mkdir(parents=True)
        (port.parents[1] / "device").symlink_to(folder / f"0000:1{switch}:01.0/nic{number}")
        (port / "rate").write_text(f"{rate} Gb/sec (4X)\n")
        (port / "link_layer").write_text(f"{layer}\n")
    found = [ucx.Transport("rc_mlx5", f"mlx5_{number}:1") for number in range(len(nics))]
    monkeypatch.setattr(ucx, "RDMA_DEVICES", folder / "infiniband")
    monkeypatch.setattr(ucx, "transports", lambda library: found)
    ucx.configure("127.0.0.1", ucx.Gpu(1, folder / "0000:10:01.0/gpu", None))
    return variables


@pytest.mark.parametrize(
    ("nics", "ports", "rails"),
    [
        ([(0, FAST), (0, SLOW), (0, SLOW)], "mlx5_0:1", "2"),
        ([(0, SLOW), (1, FAST), (2, FAST)], "mlx5_1:1,mlx5_2:1", "1"),
        ([(0, FAST), (0, ROCE)], "mlx5_0:1", "2"),
        ([(0, ROCE), (0, FAST), (1, ROCE)], "mlx5_0:1", "2"),
        ([(0, ROCE), (0, (2.5, "InfiniBand"))], "mlx5_0:1", "2"),
    ],
)
def test_the_fastest_ports_win_and_only_a_single_one_is_striped(tmp_path, monkeypatch, nics, ports, rails):
    variables = configured(tmp_path, monkeypatch, nics)
    assert (variables["UCX_NET_DEVICES"], variables[ucx.RAILS]) == (ports, rails)


@pytest.mark.parametrize(
    ("name", "value", "ports"),
    [("NCCL_IB_DISABLE", "1", "lo"), ("NCCL_NET", "Socket", "lo"), ("NCCL_IB_DISABLE", "0", "mlx5_0:1")],
)
def test_rdma_stays_off_where_it_is_off_for_nccl(tmp_path, monkeypatch, name, value, ports):
    assert configured(tmp_path, monkeypatch, [(0, FAST)], **{name: value})["UCX_NET_DEVICES"] == ports
    assert (name in ucx.why_no_gpu_direct(TCP, None)) == (ports == "lo")


def test_ucx_registers_the_slots_themselves_and_not_their_allocation(tmp_path, monkeypatch):
    assert configured(tmp_path, monkeypatch, [])["UCX_CUDA_COPY_REG_WHOLE_ALLOC"] == "off"
