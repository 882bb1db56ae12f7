"""The launcher warns if several nodes of a host run ranks on the same GPUs."""

import pytest

from ftruntime.launch.nodes import _liveness, node, node_pool
from ftruntime.launch.ranks import locality
from tests.ftruntime.launch.test_nodes import Site
from tests.ftruntime.wire.pair import turn_until

SMI = "0, GPU-11111111-aaaaaaaaaaaa, 00000000:18:00.0\n1, GPU-22222222-bbbbbbbbbbbb, 00000000:2A:00.0\n"


@pytest.mark.parametrize(
    ("smi", "visible", "names"),
    [
        (SMI, None, "aaaaaaaaaaaa bbbbbbbbbbbb"),
        (SMI, "1", "bbbbbbbbbbbb"),
        (SMI, "GPU-2222,0", "bbbbbbbbbbbb aaaaaaaaaaaa"),
        ("0" + SMI.splitlines()[1][1:], "0", "bbbbbbbbbbbb"),  # a cgroup hides the other
        (SMI, "", ""),
        (SMI, "-1", ""),
        ("", "2,3", "2 3"),
        ("", None, ""),
    ],
)
def test_a_gpu_has_one_name_under_whichever_number_it_is_seen(monkeypatch, smi, visible, names):
    monkeypatch.setattr(locality, "_smi", lambda *arguments: smi)
    variables = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    assert locality.visible_gpus(variables) == tuple(names.split())


@pytest.mark.parametrize(
    ("nodes", "warnings"),
    [
        ({"a/1": "01", "a/2": "01", "b/1": "01", "b/2": "01"}, 1),
        ({"a/1": "0123", "a/2": "12", "b/1": "01", "c/1": "01"}, 1),
        ({"a/1": "01", "a/2": "23", "b/1": "01", "b/2": "23"}, 0),
        ({"a/1": "", "a/2": "", "a/3": "", "a/4": ""}, 0),
    ],
    ids=["all GPUs for each task", "an overlap", "their own GPUs", "no GPUs"],
)
def test_nodes_that_share_gpus_get_one_warning(tmp_path, monkeypatch, capsys, nodes, warnings):
    for module in (node, node_pool, _liveness):
        monkeypatch.setattr(module, "HEARTBEAT_S", 0.02)
    monkeypatch.setattr(_liveness, "SILENT_TICKS", 10**6)
    monkeypatch.setattr("ftruntime.launch.launcher.RETRY_S", 0.02)
    site = Site(tmp_path)
    try:
        for name, gpus in nodes.items():
            monkeypatch.setattr(node, "visible_gpus", lambda gpus=gpus: tuple(gpus))
            site.join([name])
        turn_until(site.loop, lambda: len(site.started) == 8, 30)
    finally:
        for part in (site.pool, site.launcher, *site.nodes.values()):
            part.close()
    assert capsys.readouterr().err.count("--ntasks-per-node=1") == warnings
