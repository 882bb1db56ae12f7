"""A state of any size is handed over in ranges that a connection takes."""

import pytest
import torch
from msgspec.structs import replace

from ftruntime import rank_memory
from ftruntime.driver.device.staged_state import check_ranges
from ftruntime.protocol.config import CatchUp, load
from ftruntime.protocol.errors import ConfigError
from ftruntime.system import memory
from ftruntime.train import configure

from .test_warm_up import joining


@pytest.mark.parametrize("given", [8, 100])
def test_a_larger_state_has_more_ranges(monkeypatch, given):
    """It had 8, and with more than 32 GiB its donors died of them."""
    monkeypatch.setattr(configure, "RANGE_BYTES", 1 << 10)
    made = joining(monkeypatch, torch.nn.Linear(2, 3), config={"catch_up": CatchUp(ranges=given)})
    assert made.config.catch_up.ranges == max(given, -(-made.driver.device.state.size_bytes // (1 << 10)))


def test_ranges_too_large_for_a_connection_are_refused_at_the_start():
    check_ranges(8 << 30, CatchUp(ranges=8))
    with pytest.raises(ConfigError, match=r"^catch_up.ranges is 8: .* of 40960 MiB .* make it 40 at least"):
        check_ranges(40 << 30, CatchUp(ranges=8))
    check_ranges(40 << 30, CatchUp(ranges=40))


@pytest.mark.parametrize(
    ("host_bytes", "given", "steps"),
    [(1 << 40, 0, 64), (8 << 20, 0, 5), (1, 0, 1), (1 << 40, 16 * 262_164, 15)],
)
def test_held_gradients_fit_half_of_a_ranks_share_of_the_host(monkeypatch, host_bytes, given, steps):
    """Each of two ranks has 256 KiB of gradients, and a little over three times that of state."""
    monkeypatch.setattr(configure, "host_bytes", lambda: host_bytes)
    monkeypatch.setattr(rank_memory, "LEAST_HELD_BYTES", 0)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    model = torch.nn.Linear(256, 256, bias=False)
    config = joining(monkeypatch, model, config={"catch_up": {"held_bytes": given}}).config
    assert config.catch_up.held_steps(sum(config.ftar.buckets)) == steps
    assert config.digest() == replace(config, catch_up=replace(config.catch_up, held_bytes=0)).digest()


def test_a_bound_below_two_steps_gradients_is_refused():
    with pytest.raises(ConfigError, match="held_bytes is 199: two steps' gradients need at least 200"):
        load({"ftar": {"buckets": [60, 40]}, "catch_up": {"held_bytes": 199}})


@pytest.mark.parametrize(
    ("line", "file"),
    [("0::/job/step", "job/memory.max"), ("4:memory:/job/step", "memory/job/memory.limit_in_bytes")],
)
def test_the_memory_of_a_host_is_the_limit_of_any_enclosing_control_group(monkeypatch, tmp_path, line, file):
    (tmp_path / file).with_name("step").mkdir(parents=True)
    (tmp_path / file).write_text("4096\n")
    (tmp_path / file.replace("job", "job/step")).write_text("max\n")
    (tmp_path / "own").write_text(f"3:cpu:/other\n{line}\n")
    monkeypatch.setattr(memory, "CGROUPS", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUPS", tmp_path / "own")
    assert memory.host_bytes() == 4096
