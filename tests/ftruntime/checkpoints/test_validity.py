"""A whole checkpoint is valid until a rollback cuts it off, by the head and by its folder alike."""

import random
from pathlib import Path

import numpy as np
import pytest

from ftruntime.checkpoints import PlainStorage
from ftruntime.checkpoints.catalogue import PREPARED, delete, recorded, step_in
from ftruntime.checkpoints.rotation import clear_forks, note_forks, seal, seal_all
from ftruntime.checkpoints.unlisted import with_unlisted, written_after
from ftruntime.protocol.head import Checkpoint, Commit, Fork, Written
from ftruntime.protocol.timeline import FORKS_KEPT, forked, with_listed
from tests.ftruntime.protocol.builders import after, head_at, job

CONFIG = job()


def save(folder, commit, timeline=0, seals=True):
    checkpoint = Checkpoint(f"step-{commit.step}-{commit.round:08x}", commit.step, commit.lineage, (0,))
    written = Written(checkpoint, commit.round, timeline)
    PlainStorage(folder, 0).write(checkpoint.name, np.zeros(1, np.uint8))
    if seals:
        seal(folder / checkpoint.name, written)
    return written


@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_checkpoints_of_the_surviving_history_are_valid(tmp_path, seed):
    draw = random.Random(seed)
    head = head_at(CONFIG, 0)
    history, saves = list(head.chain), {}
    for round in range(2, 60):
        if draw.random() < 0.15:
            del history[max(1, len(history) - draw.randint(1, 6)) :]
            head = after(head, forks=forked(head, round, history[-1].step))
            note_forks(tmp_path, head.forks)
        else:
            history.append(Commit(len(history), f"L{round}", round, ()))
            if draw.random() < 0.3:
                saves[history[-1]] = save(tmp_path, history[-1], head.timeline)
    head = after(head, chain=(history[0], history[-1]))  # it has forgotten all other commits
    valid = [saves[commit].checkpoint.name for commit in history if commit in saves]
    assert [one.checkpoint.name for one in saves.values() if with_listed(CONFIG, head, one)] == valid
    assert {path.name for path in recorded(tmp_path)} == set(valid)
    listing = with_unlisted(CONFIG, head, tmp_path)
    assert max(recorded(tmp_path), key=step_in).name == listing.checkpoints[-1].name == valid[-1]
    assert listing.on_chain(listing.checkpoints[-1].lineage)


@pytest.mark.parametrize(("timeline", "forks"), [(2, 1), (0, FORKS_KEPT)], ids=["another", "forgotten"])
def test_a_checkpoint_of_an_unknown_timeline_is_not_listed(tmp_path, timeline, forks):
    head = head_at(CONFIG, 9, forks=tuple(Fork(20 + number, 9) for number in range(forks)))
    written = save(tmp_path, head.chain[4], timeline)
    assert with_listed(CONFIG, after(head, chain=(head.chain[0], head.end)), written) is None


@pytest.mark.parametrize(
    ("overtaken", "call", "suffix"),
    [
        ("deleter", "unlink", ".shard"),
        ("deleter", "rmdir", ""),
        ("sealer", "is_dir", ""),
        ("sealer", "open", ".new"),
    ],
)
def test_an_old_head_does_not_seal_a_checkpoint_that_is_deleted(
    tmp_path, monkeypatch, overtaken, call, suffix
):
    listed = save(tmp_path, Commit(4, "L4", 5, ()), seals=overtaken == "deleter").checkpoint
    tasks = {
        "deleter": lambda: delete(tmp_path / listed.name),
        "sealer": lambda: seal_all(tmp_path, [listed]),
    }
    real = getattr(Path, call)

    def after_the_other(path, *arguments, **options):
        if tasks and path.name.endswith(suffix):
            tasks.popitem()[1]()
        return real(path, *arguments, **options)

    monkeypatch.setattr(Path, call, after_the_other)
    tasks.pop(overtaken)()
    assert not tasks and not list(tmp_path.iterdir())


def test_a_draft_is_valid_as_soon_as_it_is_renamed(tmp_path):
    written = save(tmp_path, Commit(4, "L4", 5, ()), seals=False)
    final = tmp_path / written.checkpoint.name
    draft = final.rename(f"{final}.part-0-0")
    seal(draft, written, PREPARED)
    assert not recorded(tmp_path) and not any(tmp_path.glob("step-*/recorded.json"))
    draft.rename(final)
    assert written_after(tmp_path, 0) == (written,)


def test_a_checkpoint_that_another_replica_seals_is_not_cut_off_by_an_earlier_rollback(tmp_path):
    note_forks(tmp_path, [Fork(3, 0)])
    seal_all(tmp_path, [save(tmp_path, Commit(4, "L4", 9, ()), seals=False).checkpoint])
    assert recorded(tmp_path)


def test_the_rollbacks_of_an_earlier_job_in_the_folder_can_be_cleared(tmp_path):
    note_forks(tmp_path, [Fork(30, 0)])
    clear_forks(tmp_path)
    save(tmp_path, Commit(4, "L4", 5, ()))
    assert recorded(tmp_path)


def test_an_outage_is_not_taken_for_an_empty_folder(tmp_path):
    (tmp_path / "server").symlink_to("server")
    with pytest.raises(OSError):
        written_after(tmp_path / "server/root", 0)
