"""A job that waits long for its all-reduce says so once."""

from itertools import count
from types import SimpleNamespace as Fields

import pytest

from ftruntime.driver.handlers import _long_waits
from ftruntime.protocol.ids import MemberId

MEMBERS = (MemberId(0, 1), MemberId(1, 1))


@pytest.mark.parametrize(
    ("waits_s", "passes_s", "lines"),
    [
        pytest.param([0.2] * 99, (0.8, 0.8), 1, id="a fifth of each step"),
        pytest.param([0.09] * 99, (0.9, 0.9), 0, id="under a tenth"),
        pytest.param([0, 0, 0, 0.9] * 25, (0.9, 0.9), 0, id="in few steps"),
        pytest.param([0.2] * 99, (0.8, 1.0), 0, id="for a slower replica"),
    ],
)
def test_only_a_lasting_wait_for_the_all_reduce_is_logged(monkeypatch, waits_s, passes_s, lines):
    said = []
    monkeypatch.setattr(_long_waits, "inform", said.append)
    work = Fields(plan=Fields(contributors=MEMBERS, catchers=()), _why_late="the reason")
    members = Fields(
        record=lambda m: Fields(member=m, pace=Fields(median=Fields(seconds=passes_s[m.replica])))
    )
    rank = Fields(leader=Fields(session=Fields(client=Fields(members=members))))
    for me in MEMBERS:
        device = Fields(gradients=Fields(work=work))
        waits = _long_waits.LongWaits(
            Fields(me=me, rank=rank, device=device, loop=Fields(now=count().__next__))
        )
        for waited_s in waits_s:
            waits.add(waited_s)
    assert len(said) == lines and all("0.2 s" in line and "the reason" in line for line in said)
