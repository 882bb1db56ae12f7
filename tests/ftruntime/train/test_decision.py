"""Tests how a starting process enters its job, without any process."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from ftruntime.checkpoints.runs import INITIAL, Run
from ftruntime.protocol.config import Origin
from ftruntime.protocol.head import Steering
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.setting import Scope
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.runs.changes import Change
from ftruntime.train.runs.decision import Begin, Branch, Continue, Join, decide
from ftruntime.train.runs.found import Found, Given
from tests.ftruntime.protocol.builders import head_at, job, stored

RUN = Run(job())
UNSAVED = head_at(job(), 6)
SAVED = replace(UNSAVED, checkpoints=(stored(job(), 2), stored(job(), 4)))
SKIPS = (SampleRange(0, 400, 4),)


def asking(scope=Scope.OWN, is_outdated=False, has_tensors=True):
    """Stands in for the request of a script that changes a setting of ``scope``."""
    return SimpleNamespace(
        me=SimpleNamespace(replica=0, begin_with=None),
        phase=SimpleNamespace(end=None, is_new=False, earlier=()),
        program=None,
        changes=lambda run, least: [Change("lr", "1", "2", scope)] * (scope >= least),
        is_outdated=lambda run: is_outdated,
        has_tensors_of=lambda run: has_tensors,
        other_tensor=lambda run: "",
        folder_of=lambda config: Path("run"),
    )


@pytest.mark.parametrize("scope", [Scope.OWN, Scope.SHARED, Scope.UPDATE, Scope.STATE])
def test_the_scope_of_a_change_decides_how_a_process_starts(scope):
    stopped = decide(Found(SAVED, RUN), asking(scope))
    assert type(stopped) is Continue if scope is Scope.STATE else stopped == Join(RUN, False, False)
    # Without a head, others may be about to rebuild it.
    for found in (Found(SAVED, RUN, running=True), Found(None, RUN)):
        if scope >= Scope.UPDATE:
            with pytest.raises(MisfitError, match="lr from 1 to 2"):
                decide(found, asking(scope))
        else:
            assert decide(found, asking(scope)).follows


def test_a_stopped_job_begins_anew_only_if_that_loses_nothing():
    assert (decide(Found(), asking()), decide(Found(UNSAVED, RUN), asking(Scope.STATE))) == (
        Begin(),
        Begin(RUN),
    )
    branch = Run(replace(job(), origin=Origin(2, stored(job(), 2).ledger)))
    for found in (Found(UNSAVED, branch), Found(replace(UNSAVED, steering=Steering(skips=SKIPS)), RUN)):
        assert type(decide(found, asking())) is Join
        assert decide(found, asking(Scope.STATE)).checkpoint.name == INITIAL


def test_a_new_run_begins_with_the_newest_checkpoint_and_keeps_the_skips():
    head, newest = replace(SAVED, steering=Steering(skips=SKIPS)), SAVED.checkpoints[-1]
    entry = decide(Found(head, RUN), asking(is_outdated=True))
    assert entry == Continue(RUN, Path("run", newest.name), Origin(4, newest.ledger, SKIPS), 1)


@pytest.mark.parametrize(("is_own", "kind"), [(True, Continue), (False, Branch)])
def test_a_given_checkpoint_continues_its_own_job_and_branches_any_other(is_own, kind):
    given = Given(Path("step-4"), Origin(4), RUN, is_own, 3, {})
    assert type(decide(Found(given=given), asking())) is kind


def test_a_process_skips_the_initial_state_only_if_it_will_fetch_a_later_one_that_fits():
    found = Found(SAVED, RUN, running=True, stored=True)
    assert decide(found, asking()).stateless
    assert not decide(found, asking(has_tensors=False)).stateless
    assert not decide(found._replace(stored=False), asking()).stateless
    assert not decide(found._replace(head=head_at(job(), 0)), asking()).stateless
