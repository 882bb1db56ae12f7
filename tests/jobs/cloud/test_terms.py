"""Which launcher owns a job, and what keeps the processes of an earlier one away from it."""

import contextlib
import queue
import shutil
from pathlib import Path

import msgspec
import pytest

from ftruntime.checkpoints.catalogue import RECORDED, Seal, durable
from ftruntime.checkpoints.inventory import choose_checkpoints
from ftruntime.checkpoints.jobs import renew_note
from ftruntime.checkpoints.runs import Run, write_run
from ftruntime.launch import terms
from ftruntime.launch.nodes import node
from ftruntime.launch.nodes.node_pool import NodePool
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.terms import Term
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.resume.first_checkpoint import first_checkpoint
from ftruntime.stores import StoreCallbacks, connect, where
from ftruntime.stores.embedded import EmbeddedStore
from ftruntime.wire import Endpoint, Loop, PeerIdentity
from tests.ftruntime.driver.launchers import view_of
from tests.ftruntime.stores.served import TOKEN
from tests.ftruntime.wire.pair import turn_until


def term_in(folder, job="job"):
    return Term(folder / "run", folder / "bucket", job)


def test_a_new_folder_supersedes_the_old_one_which_may_not_return(tmp_path, monkeypatch):
    monkeypatch.setattr(terms, "POLL_S", 0.01)
    old, hosts = term_in(tmp_path), queue.SimpleQueue()
    assert term_in(tmp_path).identity == old.identity, "a relaunch keeps its term"
    (tmp_path / "run").rename(tmp_path / "old disk")
    assert term_in(tmp_path, "another job").number == 0
    monkeypatch.setattr("socket.gethostname", lambda: "new-host")
    new = term_in(tmp_path)
    assert (new.number, new.identity.lane, new.earlier_state()) == (1, old.job_id, "open")
    with contextlib.closing(old):
        old.watch(hosts.put)
        assert hosts.get(timeout=60) == "new-host"
        old.announce("ended")
    assert new.earlier_state() == "ended"
    (tmp_path / "run").rename(tmp_path / "new disk")
    (tmp_path / "old disk").rename(tmp_path / "run")
    with pytest.raises(ConfigError, match=r"on new-host .* delete that folder"):
        term_in(tmp_path)


def test_of_two_launchers_that_begin_a_term_together_one_is_refused(tmp_path, monkeypatch):
    def lose_race(file, note, create=terms.create_note):
        create(file, terms.TermNote(("another id",), "quicker-host"))
        create(file, note)

    monkeypatch.setattr(terms, "create_note", lose_race)
    with pytest.raises(ConfigError, match="quicker-host"):
        term_in(tmp_path)


def launch(folder, place, given=""):
    """Do what a launcher does before it starts ranks, and return its term and its first checkpoint."""
    choose_checkpoints(folder, str(place))
    term = Term(folder, place, "job", given)
    first = first_checkpoint(folder, place, Path(given) if given else None, term.given_to)
    renew_note(place, term.job_id)  # as its ranks do
    durable(folder / "lives/replica-0.lives")
    return term, first


def save(place, term, step, run_number=0):
    path = place / term.job_id / f"step-{step}-a"
    write_run(path.parent, JobConfig().digest(), Run(JobConfig(), number=run_number, job_id=term.job_id))
    durable(path / RECORDED, msgspec.json.encode(Seal(step, "a", (1,))))
    return str(path)


def test_a_new_job_takes_no_checkpoint_of_one_that_has_moved_away_from_its_path(tmp_path):
    folder, moved, place = tmp_path / "run", tmp_path / "moved", tmp_path / "bucket"
    save(place, launch(folder, place)[0], 4)
    launch(folder.rename(moved), place)
    assert launch(folder, place)[1] == ""


def test_a_folder_that_has_run_without_terms_takes_over_no_job_with_the_same_path(tmp_path, monkeypatch):
    monkeypatch.setattr(terms, "POLL_S", 0.01)
    folder, place, hosts = tmp_path / "run", tmp_path / "bucket", queue.SimpleQueue()
    first = launch(folder, place)[0]
    folder.rename(tmp_path / "first disk")
    durable(folder / "lives/replica-0.lives")
    monkeypatch.setattr("socket.gethostname", lambda: "other-job")
    assert launch(folder, place)[0].identity.lane != first.identity.lane
    shutil.rmtree(folder)
    (tmp_path / "first disk").rename(folder)
    monkeypatch.setattr("socket.gethostname", lambda: "own-job")
    launch(folder, place)
    shutil.rmtree(folder)
    assert launch(folder, place)[0].identity.lane == first.identity.lane
    with contextlib.closing(first):
        first.watch(hosts.put)
        assert hosts.get(timeout=60) == "own-job"


def test_a_replaced_launcher_goes_back_to_its_begin_with_only_until_the_job_has_saved(tmp_path, monkeypatch):
    monkeypatch.setattr("ftruntime.checkpoints.jobs.is_restorable", bool)  # these checkpoints have no tensors
    folder, place = tmp_path / "run", tmp_path / "bucket"

    def replace(given=""):
        shutil.rmtree(folder)
        return launch(folder, place, given)

    term = launch(folder, place)[0]
    good = save(place, term, 4)
    save(place, term, 9)
    assert replace(good)[1] == good
    term, first = replace(good)
    assert first == good
    newest = save(place, term, 6, run_number=1)
    assert [replace(given)[1] for given in (good, good, "", good)] == [newest, newest, newest, good]


@pytest.mark.parametrize(("path", "is_served"), [("", True), ("/" + "a" * 16, True), ("/" + "b" * 16, False)])
def test_a_rank_uses_only_the_store_of_its_own_launcher(tmp_path, path, is_served):
    loop, callbacks = Loop(), StoreCallbacks(lambda *answer: None, None, lambda ranks: None)
    with contextlib.closing(EmbeddedStore(loop, tmp_path, TOKEN.encode(), "job", job_id="a" * 16)) as store:
        at = where(f"{store.endpoint}{path}")
        with contextlib.closing(
            connect(loop, at, TOKEN.encode(), PeerIdentity("rank", "job"), callbacks)
        ) as client:
            turn_until(loop, lambda: client.up or client.reason)
            assert client.up == is_served


def pool_of(loop, folder, term, port=0, **more):
    job = JobSpec("job", 1, 2, 2, "", str(folder), "", False, checkpoints="s3://a/b", job_id="id", **more)
    who = PeerIdentity("launcher", "job", life=term, lane="first id")
    return contextlib.closing(
        NodePool(
            loop, Endpoint("127.0.0.1", port), TOKEN.encode(), job, 0, view_of([0], 2), None, identity=who
        )
    )


def node_of(loop, pool):
    return contextlib.closing(
        node.Node(loop, pool.endpoint, TOKEN, "job", ["-"], node.Site(), "", pytest.fail)
    )


def test_a_node_does_not_go_back_to_an_earlier_launcher(tmp_path, monkeypatch, capsys):
    for name in ("HEARTBEAT_S", "REPEAT_S"):
        monkeypatch.setattr(node, name, 0.01)
    loop = Loop()
    with contextlib.ExitStack() as stack:
        with pool_of(loop, tmp_path, 1) as new:
            spare = stack.enter_context(node_of(loop, new))
            turn_until(loop, lambda: spare._order)
        old = stack.enter_context(pool_of(loop, tmp_path, 0, new.endpoint.port))
        turn_until(loop, lambda: "a later launcher" in capsys.readouterr().err)
        assert not old.spares()[0]


def test_shrinking_is_refused_when_a_node_without_the_folder_joins(tmp_path, monkeypatch):
    monkeypatch.setattr("ftruntime.launch.nodes.node_pool.FINISH_S", 0.2)
    loop = Loop()
    loop.stop = lambda: None  # both share it
    refused = pytest.raises(ConfigError, match=f"--on-gpu-loss shrink needs {tmp_path}")
    with pool_of(loop, tmp_path, 0, shrinks=True) as pool, node_of(loop, pool), refused:
        turn_until(loop, lambda: False)
