"""When two results agree, and what a refusal says."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from ftruntime.protocol.description import Program, packed
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.proof import Proof, Result, Standard, packed_sketch
from ftruntime.protocol.record import Held, Record, Stance
from ftruntime.protocol.shrink import ShrunkLayout
from ftruntime.protocol.vetting import Claim, objection, reference_among, to_be_compared

EDITED = {"files": {"model/loss.py": "new"}}
UPGRADED = {"versions": {"torch": "3"}}
COARSE = {"coarse": True}
LENGTHS = {"embed": 10.0, "hidden": 1.0, "out": 1.0, "bias": 1e-9}  # the last is zero but for rounding


def claim(replica, off=0.0, noise=0.0, coarse=False, loss=2.87, layout=None, tuned=False, **program):
    """``off`` is the error of the gradient of ``hidden``. ``noise`` is that of all parts, if known."""
    usual = {"files": {"model/loss.py": "old"}, "data": {"sample 5": "a"}, "versions": {"torch": "2"}}
    program = Program(**usual | {"main": "train.py", "variables": {"SIGN": "+"}} | program, parts=(*LENGTHS,))
    held = Held(7, "state", ())
    description = packed({"program": program})
    record = Record(
        MemberId(replica, 1), held, 1, 1, Stance.RUNNING, True, layout=layout, description=description
    )
    sums = [(10.0, 0.0), (1.0, off), (1.0, 0.0), (1e-9 * replica, 1e-9)]
    sketch = () if off is None else packed_sketch(sums)
    result = Result(7, "state", (), True, loss, sketch, coarse, tuned=tuned)
    return Claim(record, result, Standard(() if noise is None else (noise,) * len(sums), coarse))


@pytest.mark.parametrize(
    ("own", "of_job"),
    [
        ({"off": 1e-5, **EDITED}, {}),
        ({"off": 1e-3, "layout": ShrunkLayout((1,), 0.5, 1)}, {}),
        ({"off": 0.06, **COARSE}, COARSE),
        ({"off": 0.3, "noise": 0.1, **COARSE}, {"noise": 0.02, **COARSE}),
        ({"off": 0.3, **UPGRADED, **COARSE}, COARSE),
        ({"off": 0.3, "tuned": True, **COARSE}, COARSE),
        ({"off": 9.0}, {"noise": 0.5}),
        ({"off": 9.0, "noise": 0.5}, {"noise": None}),
    ],
)
def test_rounding_and_a_scripts_own_noise_are_no_objection(own, of_job):
    assert objection(claim(2, **own), claim(0, **of_job)) == ""


@pytest.mark.parametrize(
    ("own", "of_job", "words"),
    [
        ({"off": 1e-3}, {}, "replica 2 and replica 0 for the same samples are 0.1% apart in hidden"),
        ({"off": 1.0, "loss": 3.91, **EDITED}, {}, "3.91 where replica 0 had 2.87, and their gradients"),
        ({"off": 0.05, **COARSE, **EDITED}, COARSE, "; model/loss.py has changed"),
        ({"off": 5e-3, **COARSE, **EDITED}, {}, "; model/loss.py has changed"),
        ({"off": 0.5, "noise": 0.5}, {"noise": 1e-7}, "apart"),
        ({"off": 0.15, **COARSE}, COARSE, "apart in hidden"),
        ({"off": 0.3, "noise": 0.3, "tuned": True, **COARSE}, COARSE, "apart in hidden"),
        ({"off": 0.3, "noise": None, "tuned": True, **COARSE}, COARSE, "apart in hidden"),
        ({"off": 1.0, "variables": {"SIGN": "-"}}, {}, "the variable SIGN has another value"),
        ({"off": None}, {}, "not both finite"),
        ({"data": {"sample 5": "b"}}, {}, "sample 5 has other content"),
        ({"data": {"sample 5": "b"}, "own_data": True}, {}, "sample 5 has other content"),
        (
            {"arguments": "--lr 2"},
            {"noise": 0.5, "arguments": "--lr 1"},
            "have '--lr 2' in place of '--lr 1'",
        ),
    ],
)
def test_an_objection_names_what_differs(own, of_job, words):
    assert words in objection(claim(2, **own), claim(0, **of_job))


@pytest.mark.parametrize(
    ("lives", "reference"),
    [
        ([{}, {"off": 1, **EDITED}], 0),
        ([{"off": 1, **EDITED}, {}, {}], 1),
        ([{"off": 3, **EDITED}, {}, {"off": 1}], 1),
    ],
)
def test_of_different_scripts_that_start_together_the_most_common_or_the_first_wins(lives, reference):
    claims = [claim(replica, **life) for replica, life in enumerate(lives)]
    assert reference_among(claims).record.member.replica == reference


@pytest.mark.parametrize(
    ("training", "new", "compared"),
    [
        ([], [{}, {}, UPGRADED], []),
        ([], [{}, EDITED], [0, 1]),
        ([], [{"arguments": "--seed 0"}, {"arguments": "--seed 1"}], []),
        ([{}], [{}, EDITED, {"main": "other.py"}, {"data": {"sample 5": "b"}}], [2, 3, 4]),
        ([{}, EDITED], [EDITED], []),
        ([{}], [{"layout": ShrunkLayout((1,), 0.5, 1)}], [1]),
    ],
)
def test_only_a_changed_or_shrunk_replica_must_reproduce_present_gradients(training, new, compared):
    records = [
        replace(claim(replica, **life).record, proof=Proof(admitted=replica < len(training)))
        for replica, life in enumerate(training + new)
    ]
    head = SimpleNamespace(plan=SimpleNamespace(contributors=()))
    assert sorted(member.replica for member in to_be_compared(head, records)) == compared
