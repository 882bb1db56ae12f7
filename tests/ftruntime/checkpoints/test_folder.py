"""What a launcher does with a folder that was moved, copied or has lost a part."""

import shutil

import msgspec
import pytest

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints._kept import protect
from ftruntime.checkpoints.catalogue import RECORDED, Seal, durable
from ftruntime.checkpoints.inventory import checkpoints_of, choose_checkpoints, job_id_of
from ftruntime.checkpoints.jobs import are_separate
from ftruntime.checkpoints.runs import Run, read_run, write_run
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.resume.first_checkpoint import first_checkpoint, forget_lost_store


def has_run(folder):
    for name in ("journals/job.json", "journals/0-0-0.log", "lives/replica-0.lives"):
        durable(folder / name)


def test_a_job_that_continued_from_its_checkpoints_alone_can_be_moved(tmp_path):
    first, moved = tmp_path / "first", tmp_path / "moved"
    durable(first / "checkpoints/lineage/step-4-a" / RECORDED, msgspec.json.encode(Seal(4, "a", (1,))))
    assert first_checkpoint(first, first / "checkpoints", None) == f"{first}/checkpoints/lineage/step-4-a"
    has_run(first)
    first.rename(moved)
    assert first_checkpoint(moved, moved / "checkpoints", None) == f"{moved}/checkpoints/lineage/step-4-a"


def saved_in(place, folder, step, *command):
    """Launch a job in ``folder``, and give it a checkpoint in ``place``."""
    choose_checkpoints(folder, str(place), command)
    path = place / job_id_of(folder) / f"step-{step}-a"
    write_run(path.parent, JobConfig().digest(), Run(JobConfig(), job_id=job_id_of(folder)))
    durable(path / RECORDED, msgspec.json.encode(Seal(step, "a", (1,))))
    return str(path)


def begins_with(place, folder, *command):
    return first_checkpoint(folder, choose_checkpoints(folder, str(place), command), None)


def test_jobs_with_the_same_paths_on_different_hosts_take_only_their_own_checkpoints(tmp_path, monkeypatch):
    place, folder = tmp_path / "shared", tmp_path / "run"

    def go_to(host):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        shutil.rmtree(folder, ignore_errors=True)

    go_to("a")
    slow = saved_in(place, folder, 9, "--lr=0.1")
    go_to("b")
    assert begins_with(place, folder, "--lr=0.2") == ""
    fast = saved_in(place, folder, 4, "--lr=0.2")
    assert begins_with(place, folder, "--lr=0.2", "--steps=20") == fast
    monkeypatch.setattr("socket.gethostname", lambda: "c")  # which sees the same folder
    assert begins_with(place, folder, "--lr=0.2", "--steps=30") == fast
    go_to("d")
    assert begins_with(place, folder, "--lr=0.1") == slow


@pytest.mark.parametrize("hosts", ["abc", "aaa"])
def test_jobs_that_differ_only_in_a_variable_take_only_their_own_checkpoints(tmp_path, monkeypatch, hosts):
    place, folder, script = tmp_path / "shared", tmp_path / "run", tmp_path / "train.py"
    script.write_text("import settings")
    (tmp_path / "settings.py").write_text("os.environ['SEED'], os.getenv('SLURM_JOB_ID')")

    def submit(number, seed):
        monkeypatch.setattr("socket.gethostname", lambda: hosts[number])
        monkeypatch.setenv("SLURM_JOB_ID", str(number))
        monkeypatch.setenv("SEED", seed)
        shutil.rmtree(folder, ignore_errors=True)
        return begins_with(place, folder, str(script))

    submit(0, "1")
    first, first_id = saved_in(place, folder, 4, str(script)), job_id_of(folder)
    assert submit(1, "2") == "" and are_separate(place, first_id, job_id_of(folder))
    second = saved_in(place, folder, 9, str(script))
    monkeypatch.setenv("SEED", "3")
    assert begins_with(place, folder, str(script)) == second, "its folder shows which job it is"
    assert submit(2, "1") == first and not are_separate(place, first_id, job_id_of(folder))


@pytest.mark.parametrize("hosts", ["abcde", "aaaaa"])
@pytest.mark.parametrize("of_base", ["base", "run", "outside"])
def test_each_trial_from_one_base_is_a_job_of_its_own(tmp_path, monkeypatch, hosts, of_base):
    place, folder, hosts = tmp_path / "shared", tmp_path / "run", iter(hosts)
    monkeypatch.setattr("socket.gethostname", lambda: "a")
    monkeypatch.setattr("ftruntime.checkpoints.jobs.is_restorable", bool)
    base = saved_in(
        tmp_path / "other" if of_base == "outside" else place, tmp_path / of_base, 2, "--pretrain"
    )

    def trial(*command, keeps_folder=False):
        if not keeps_folder:
            monkeypatch.setattr("socket.gethostname", lambda host=next(hosts): host)  # noqa: B008
            shutil.rmtree(folder, ignore_errors=True)
        return first_checkpoint(folder, choose_checkpoints(folder, str(place), command), tmp_path / base)

    assert trial("--lr=0.1") == base
    first = saved_in(place, folder, 9, "--lr=0.1")
    if of_base == "outside":
        protect(tmp_path / first)  # as a finished job does
    assert trial("--lr=0.2") == base
    second = saved_in(place, folder, 4, "--lr=0.2")
    assert (trial("--lr=0.1"), trial("--lr=0.2")) == (first, second), "the whole sweep was preempted"
    assert trial("--lr=0.2", "--steps=20", keeps_folder=True) == trial("--lr=0.2", "--steps=20") == second
    shutil.rmtree(folder)
    assert begins_with(place, folder, "--anew") == ""


def test_an_emptied_folder_with_other_arguments_begins_a_job_and_says_how_to_continue(tmp_path, capsys):
    saved = saved_in(tmp_path / "shared", tmp_path / "run", 4, "--steps=4")
    shutil.rmtree(tmp_path / "run")
    assert begins_with(tmp_path / "shared", tmp_path / "run", "--steps=8") == ""
    assert f"--begin-with {saved}" in capsys.readouterr().err


def test_a_job_takes_no_checkpoint_of_another_in_the_same_place(tmp_path):
    place = tmp_path / "shared"
    first = saved_in(place, tmp_path / "first", 4)
    assert begins_with(place, tmp_path / "second") == ""
    saved_in(place, tmp_path / "second", 9)
    shutil.rmtree(tmp_path / "first")
    assert begins_with(place, tmp_path / "third") == ""
    assert begins_with(place, tmp_path / "first") == first


def test_a_job_whose_folder_is_lost_takes_nothing_of_another_that_is_lost_too(tmp_path):
    first = saved_in(tmp_path / "place", tmp_path / "first", 4)
    saved_in(tmp_path / "place", tmp_path / "second", 9)
    for name in ("first", "second"):
        shutil.rmtree(tmp_path / name)
    assert begins_with(tmp_path / "place", tmp_path / "first") == first


def test_the_only_job_of_a_place_continues_in_any_folder_once_its_own_is_lost(tmp_path):
    first = saved_in(tmp_path / "place", tmp_path / "first", 4)
    shutil.rmtree(tmp_path / "first")
    for name in ("second", "third"):
        assert begins_with(tmp_path / "place", tmp_path / name) == first
        shutil.rmtree(tmp_path / name)


def test_a_job_takes_no_checkpoint_from_the_folder_of_another(tmp_path):
    place = choose_checkpoints(tmp_path / "first", "")
    write_run(place / "lineage", JobConfig().digest(), Run(JobConfig(), job_id=job_id_of(tmp_path / "first")))
    durable(place / "lineage/step-4-a" / RECORDED, msgspec.json.encode(Seal(4, "a", (1,))))
    assert begins_with(place, tmp_path / "second") == ""
    saved_in(place, tmp_path / "second", 9)
    assert first_checkpoint(tmp_path / "first", place, None) == f"{place}/lineage/step-4-a"


def test_a_copy_of_the_place_continues_its_job_on_any_host(tmp_path, monkeypatch):
    saved_in(tmp_path / "place", tmp_path / "first", 4)
    monkeypatch.setattr("socket.gethostname", lambda: "another-host")
    shutil.rmtree(tmp_path / "first")
    assert begins_with(shutil.copytree(tmp_path / "place", tmp_path / "volume"), tmp_path / "second")
    copy = shutil.copytree(tmp_path / "place", tmp_path / "third/checkpoints")
    assert first_checkpoint(copy.parent, choose_checkpoints(copy.parent, ""), None)
    assert not begins_with(tmp_path / "place", tmp_path / "fourth"), "the first host may still train"


def test_a_job_without_store_and_checkpoints_does_not_begin_anew(tmp_path):
    has_run(tmp_path)
    with pytest.raises(ConfigError, match=r"has lost its store, and .* is empty"):
        forget_lost_store(tmp_path, tmp_path / "checkpoints")
    assert (tmp_path / "journals").exists()


@pytest.mark.parametrize(("left", "is_lost"), [("store.wal", False), ("store.wal.damaged", True)])
def test_a_store_whose_log_was_moved_away_is_lost(tmp_path, left, is_lost):
    saved = saved_in(tmp_path / "checkpoints", tmp_path, 4)
    has_run(tmp_path)
    durable(tmp_path / "store" / left)
    forget_lost_store(tmp_path, tmp_path / "checkpoints")
    assert (tmp_path / "lost-store-0/store" / left).exists() == is_lost
    assert first_checkpoint(tmp_path, tmp_path / "checkpoints", None) == (saved if is_lost else "")


@pytest.mark.parametrize("repeats_the_option", [False, True])
def test_a_copy_may_not_share_the_checkpoints_of_its_original(tmp_path, repeats_the_option):
    place = choose_checkpoints(tmp_path / "run", str(tmp_path / "volume"))
    given = str(place) if repeats_the_option else ""
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    with pytest.raises(ConfigError, match="is a copy of"):
        choose_checkpoints(tmp_path / "copy", given)
    shutil.rmtree(tmp_path / "run")
    assert choose_checkpoints(tmp_path / "copy", given) == place


def test_a_note_without_a_number_is_a_plain_path(tmp_path):
    (tmp_path / "checkpoints-at").write_text("/volume\n")
    assert str(checkpoints_of(tmp_path)) == "/volume"


def test_a_description_whose_settings_were_edited_counts_as_damaged(tmp_path):
    write_run(tmp_path, JobConfig().digest(), Run(JobConfig(replicas=2)))
    with pytest.raises(BadCheckpoint, match="do not have the digest in its name"):
        read_run(tmp_path)
