"""A host's topology according to Slurm."""

import pytest

from ftruntime.launch.ranks import locality


@pytest.mark.parametrize(
    ("address", "pattern", "place"),
    [
        ("spine.leaf.gpu-1.site.example", "switch.switch.node", ("spine", "leaf")),
        (".leaf.gpu-1.example", "switch.switch.node", ("leaf",)),
        ("b1.gpu-1.example", "block.node", ("b1",)),
        ("gpu-1.site.example", "node", ()),
    ],
)
def test_the_dots_of_a_hosts_name_make_no_domains(address, pattern, place, monkeypatch):
    monkeypatch.setattr(locality, "_nvlink_domain", str)
    assert (
        locality.own_place("", {"SLURM_TOPOLOGY_ADDR": address, "SLURM_TOPOLOGY_ADDR_PATTERN": pattern})
        == place
    )
