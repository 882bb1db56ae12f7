"""The status warns for as long as replicas with different code contribute to the steps."""

import pytest
from msgspec.structs import replace

from ftruntime.observe.status import status
from ftruntime.observe.status_text import alerts
from ftruntime.protocol.description import Program, packed
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import Held, Record, Stance
from ftruntime.protocol.store import View
from tests.ftruntime.protocol.builders import head_at, job

SCRIPT = Program(files={"train.py": "a"}, arguments="--seed 0")
EDITED = replace(SCRIPT, files={"train.py": "b"})


@pytest.mark.parametrize(
    ("second", "life", "warns"),
    [
        (EDITED, 1, True),
        (SCRIPT, 1, False),
        (replace(SCRIPT, arguments="--seed 1"), 1, False),
        (EDITED, 2, False),
    ],
    ids=["edited", "same", "own seed", "not admitted"],
)
def test_only_an_edited_replica_that_trains_is_named(second, life, warns):
    members = {MemberId(0, 1): SCRIPT, MemberId(1, life): second}
    records = tuple(
        Record(member, Held(3, "", ()), 1, 1, Stance.RUNNING, True, description=packed({"program": program}))
        for member, program in members.items()
    )
    lines = alerts(status(View(head=head_at(job(), 3), records=records, leased=tuple(members)), []))
    assert any("replica 1 differs from replica 0 (train.py has changed)" in line for line in lines) == warns
