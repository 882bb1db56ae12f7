"""A plugin of pytest that keeps the one intended race of the conformance suite out of the log of races."""

import pytest


@pytest.fixture(autouse=True)
def intended_race(request, monkeypatch):
    # This test reads a member's sums before its all-reduce has returned, to see whether they have arrived.
    if request.node.name == "test_g11_a_round_ends_only_when_a_second_member_has_the_sums":
        monkeypatch.delenv("_MOCK_GPU_RACE_LOG")
