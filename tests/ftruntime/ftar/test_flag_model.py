"""Model-checks the flags between host and kernel in every memory order, with and without each of their
rules."""

import dataclasses

import pytest

from .flag_model import Flaws, search


@pytest.mark.slow
def test_the_flag_protocol_is_correct_in_every_order():
    states, wrong = search(Flaws())
    assert not wrong
    assert states > 10_000, "the search saw what there is"


@pytest.mark.parametrize("flaw", [field.name for field in dataclasses.fields(Flaws)])
def test_removing_any_rule_breaks_the_flag_protocol(flaw):
    _, wrong = search(Flaws(**{flaw: True}))
    assert wrong
