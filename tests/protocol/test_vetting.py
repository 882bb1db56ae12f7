"""When two results agree, and what a refusal says."""

from __future__ import annotations

import pytest

from ftruntime.protocol.description import Program, packed
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.proof import UNKNOWN, Proof, Result
from ftruntime.protocol.record import Held, Record, Stance
from ftruntime.protocol.shrink import ShrunkLayout
from ftruntime.protocol.vetting import Claim, objection

EDITED = {"files": {"model/loss.py": "new"}}


def claim(replica, off=0.0, noise=0.0, coarse=False, loss=2.87, layout=None, **program):
    program = {"files": {"model/loss.py": "old"}, "data": {"sample 5": "a"}, **program}
    record = Record(
        MemberId(replica, 1),
        Held(7, "state", ()),
        1,
        1,
        Stance.RUNNING,
        True,
        layout=layout,
        description=packed({"program": Program(**program)}),
        proof=Proof(coarse=coarse),
    )
    return Claim(record, Result(7, "state", (), True, loss, () if off is None else (1.0, off), coarse), noise)


@pytest.mark.parametrize(
    ("own", "of_job"),
    [
        ({"off": 1e-5, **EDITED}, {}),
        ({"off": 1e-3, "layout": ShrunkLayout((1,), 0.5, 1)}, {}),
        ({"off": 0.05, "coarse": True}, {"coarse": True}),
        ({"off": 0.3, "coarse": True, "noise": 0.1}, {"coarse": True, "noise": 0.02}),
        ({"off": 9.0}, {"noise": 0.5}),
        ({"off": 9.0, "noise": 0.5}, {"noise": UNKNOWN}),
    ],
)
def test_rounding_and_a_scripts_own_noise_are_no_objection(own, of_job):
    assert objection(claim(2, **own), claim(0, **of_job)) == ""


@pytest.mark.parametrize(
    ("own", "of_job", "words"),
    [
        ({"off": 1e-3}, {}, "the gradients of replica 2 and replica 0 for the same samples are 0.1% apart"),
        ({"off": 1.0, "loss": 3.91, **EDITED}, {}, "3.91 where replica 0 had 2.87, and their gradients"),
        ({"off": 0.05, "coarse": True, **EDITED}, {"coarse": True}, "; model/loss.py has changed"),
        ({"off": 5e-3, "coarse": True, **EDITED}, {}, "; model/loss.py has changed"),
        ({"off": 0.5, "noise": 0.5}, {"noise": 1e-7}, "apart"),
        ({"off": None}, {}, "not both finite"),
        ({"data": {"sample 5": "b"}}, {}, "sample 5 has other content"),
        ({"arguments": "--lr 2"}, {"noise": 0.5, "arguments": "--lr 1"}, "have '--lr 2' for '--lr 1'"),
    ],
)
def test_an_objection_names_what_differs(own, of_job, words):
    assert words in objection(claim(2, **own), claim(0, **of_job))
