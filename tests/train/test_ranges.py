"""A state of any size is handed over in ranges that a connection takes."""

from __future__ import annotations

import pytest
import torch

from ftruntime.driver.device.staged_state import check_ranges
from ftruntime.protocol.config import CatchUp
from ftruntime.protocol.errors import ConfigError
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
