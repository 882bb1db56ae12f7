"""Timeouts grow with long steps, and never fall when a setting is raised."""

import pytest

from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.step_time import StepTimes, close_limit_s, lateness_s, longest_step_s, round_limit_s

pytestmark = pytest.mark.parametrize("step_s", [None, 0.0, 16.0, 90.0, 500.0])


def test_the_limits_of_a_round_rise_with_their_settings_and_keep_their_order(step_s):
    for given_s in range(1, 700):
        assert given_s <= round_limit_s(given_s, step_s) <= round_limit_s(given_s + 1, step_s)
        assert given_s <= close_limit_s(given_s, step_s) <= close_limit_s(given_s + 1, step_s)
        assert round_limit_s(given_s, step_s) < close_limit_s(given_s + 1, step_s)


@pytest.mark.parametrize("is_ahead", [False, True])
def test_the_wait_for_a_peer_rises_with_chunk(step_s, is_ahead):
    settings = [Timeouts(chunk=chunk) for chunk in range(1, 30)]
    waits_s = [2 * one.chunk + lateness_s(one, step_s, is_ahead) for one in settings]
    extras_s = [longest_step_s(one, StepTimes((step_s or 1.0,))) for one in settings]
    assert waits_s == sorted(waits_s) and extras_s == sorted(extras_s)
