"""Checkpoints in an object store, against a real S3 server that is cut off in mid-save."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from emulator.virtual.workers.ports import free_port
from fthsdp import Trainer
from fthsdp.commands.checkpoints import checkpoints
from ftruntime.checkpoints import BadCheckpoint, deadline, object_path, request_counts
from ftruntime.checkpoints.catalogue import POINTER, damage, data_of, delete, files_of, read_seal
from ftruntime.checkpoints.inventory import choose_checkpoints, inventory
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.rotation import refuse_unusable
from ftruntime.checkpoints.runs import Run
from ftruntime.driver.checksums import range_check
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint, Written
from ftruntime.resume.alive import Sign
from ftruntime.train.checkpoints import dcp_storage, linking, tensor_files
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.checkpoints.restore import Loaded
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.checkpoints.expected_requests import (
    DESCRIBING_READS,
    admission_requests,
    restore_requests,
    save_requests,
)
from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.launch.job_lives import play
from tests.ftruntime.launch.operated import finish_extend_and_go_back
from tests.ftruntime.resume.chosen import newest
from tests.ftruntime.train.restarted import Played, build
from tests.ftruntime.train.test_shelf import flat, trained

from .frozen import FrozenJob
from .s3 import BUCKET, SECRET, TEAM_KEY, S3Server, needs_s3

pytestmark = [pytest.mark.slow, needs_s3, pytest.mark.forks]


@pytest.fixture(scope="module")
def server():
    # The folder holds Unix sockets, whose paths must be short.
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        made = S3Server(Path(folder))
        try:
            for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
                patch.delenv(name)
            for name, value in made.variables.items():
                patch.setenv(name, value)
            made.make_bucket()
            yield made
        finally:
            made.close()
            object_path._clients.clear()


@pytest.fixture
def place(server, tmp_path):
    yield location(f"s3://{BUCKET}/{tmp_path.name}")
    server.relay.restore()


@pytest.fixture
def impatient(server, monkeypatch):
    """In an outage a request soon misses its deadline, which the client's default retries outlast. Otherwise
    it has the usual time, however busy the machine is."""

    def within(seconds, act):
        outcome = ThreadPoolExecutor(1).submit(usual, seconds, act)
        while not wait([outcome], timeout=0.5).done:
            if server.relay.down:
                raise TimeoutError("the storage has not answered")
        return outcome.result()

    usual = deadline.within
    monkeypatch.setattr(deadline, "within", within)


def storage(place, replica=0):
    trainee = trained()
    return TorchShelf(place / "job", trainee, 0, 1, f"{replica}-0"), flat(trainee)


def listing(*names):
    return [Checkpoint(name, int(name.split("-")[1]), "lineage", (1,)) for name in names]


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("failing", ["seal", "write_run"])
def test_a_save_fails_until_it_has_a_seal_that_names_its_job(place, tmp_path, is_remote, failing):
    trainee, folder = trained(), (place if is_remote else tmp_path) / "job"
    store = TorchShelf(folder, trainee, 0, 1, "0-0", must_seal=True)
    store.unstored_run = JobConfig().digest(), Run(JobConfig(), job_id="mine")
    store.expect(Written(*listing(name := "step-1-0123abcd")))
    with (
        patch.object(dcp_storage, failing, side_effect=OSError("full")),
        pytest.raises(OSError, match="full"),
    ):
        store.write(name, flat(trainee))
    store.write(name, state := flat(trainee))
    assert read_seal(newest(folder)).job == "mine"
    assert np.array_equal(store.read(name, len(state)), state)


def test_checkpoints_are_read_back_rotated_and_milestones_stay(place):
    store, state = storage(place)
    names = ["step-1-a-milestone", "step-2-a", "step-3-a", "step-4-a"]
    for name in names:
        store.write(name, state)
    store.settle(listing(names[0], *names[2:]), 2)
    assert [(entry.step, entry.state) for entry in inventory(place)] == [
        (1, "milestone"),
        (3, "recorded"),
        (4, "recorded"),
    ]
    assert newest(place).name == "step-4-a"
    assert np.array_equal(store.read(names[0], len(state)), state)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("cut_at", ["__0_0.distcp", ".metadata", "sums-00000.json", POINTER])
@pytest.mark.real_time
def test_an_outage_in_mid_save_leaves_no_checkpoint_and_harms_no_other(server, place, cut_at):
    store, state = storage(place)
    store.write("step-1-a", state)
    server.relay.cut_at(cut_at)
    with pytest.raises(OSError):
        store.write("step-2-a", state)
    assert server.relay.down
    with pytest.raises(BadCheckpoint, match="s3://"):
        store.read("step-1-a", len(state))
    server.relay.restore()
    if cut_at != POINTER:  # the client goes on trying, and that one request publishes a whole checkpoint
        with pytest.raises(BadCheckpoint):
            store.read("step-2-a", len(state))
    store.write("step-2-a", state)
    assert not damage(place / "job" / "step-1-a") and not damage(place / "job" / "step-2-a")


@pytest.mark.usefixtures("impatient")
def test_an_upload_is_kept_when_only_the_answer_to_its_publication_is_lost(server, place):
    store, state = storage(place)
    server.relay.cut_at(POINTER, deliver=True)
    with pytest.raises(OSError):
        store.write("step-1-a", state)
    server.relay.restore()
    store.write("step-1-a", state)
    assert np.array_equal(store.read("step-1-a", len(state)), state)


def write_until_accepted(writer):
    """SeaweedFS answers some simultaneous writes with an internal error, which asks for another try."""
    store, state = writer
    for tries_left in (3, 2, 1, 0):
        try:
            return store.write("step-1-a", state)
        except OSError as error:
            if not tries_left or "internal error" not in str(error):
                raise


def test_replicas_that_write_one_checkpoint_at_once_leave_an_intact_one(place):
    writers = [storage(place, replica) for replica in range(3)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(write_until_accepted, writers))
    assert not damage(place / "job" / "step-1-a")
    assert len(inventory(place)) == 1


@pytest.fixture
def requests(server, monkeypatch):
    """The operation and the arguments of each request to the server."""
    import s3fs.core

    made, usual = [], s3fs.core._error_wrapper

    async def counting(call, *, kwargs=None, **rest):
        if kwargs and "Bucket" in kwargs:
            made.append((call.__name__, kwargs))
        return await usual(call, kwargs=kwargs, **rest)

    monkeypatch.setattr(s3fs.core, "_error_wrapper", counting)
    return made


def test_rotation_deletes_many_files_with_one_request(place, requests, monkeypatch):
    store, state = storage(place)
    for name in ("step-1-a", "step-2-a"):
        store.write(name, state)
    old = files_of(place / "job" / "step-1-a")
    for rank in range(1, 44):
        (old / data_of(rank)).write_bytes(b"x")
    monkeypatch.setattr(object_path, "DELETE_KEYS", 20)
    requests.clear()
    store.settle(listing("step-2-a"), 1)
    deletions = Counter(name for name, _ in requests if name.startswith("delete"))
    assert deletions == {"delete_objects": 3, "delete_object": 2}, "the pointer, and last the checksums"
    assert not old.sizes()


def test_a_server_without_bulk_deletion_loses_the_files_one_by_one(place, monkeypatch):
    async def unknown(*arguments, **keywords):
        raise OSError("not implemented")

    monkeypatch.setattr("s3fs.S3FileSystem._bulk_delete", unknown)
    store, state = storage(place)
    store.write("step-1-a", state)
    old = files_of(place / "job" / "step-1-a")
    delete(old)
    assert not old.sizes()


def test_frozen_weights_are_uploaded_once_and_every_checkpoint_is_complete(place, requests):
    job = FrozenJob(place / "job")
    job.save()
    job = FrozenJob(place / "job", step=1)
    job.save()
    delete(files_of(place / "job" / "initial"))
    job.save()
    assert 1 < sum(len(keys.get("Body", b"")) for _, keys in requests) / job.frozen_bytes < 1.2
    assert [name for name, _ in requests].count("copy_object") == 3


def test_a_rank_restores_with_ten_requests_and_no_listing(place, requests, monkeypatch):
    monkeypatch.setattr(dcp_storage, "ONE_INDEX_RANKS", 0)
    monkeypatch.setattr(tensor_files, "READ_BYTES", 1 << 18)  # the state then has 140 pieces or more
    model = torch.nn.Sequential(*(torch.nn.Linear(width, 512) for width in (4096, 511, 64, 1024, 3)))
    trainee = TorchTrainee(model, torch.optim.AdamW(model.parameters()))
    store, state = TorchShelf(place / "job", trainee, 0, 1, "0-0"), flat(trainee)
    store.write("step-1-a", state)
    requests.clear()
    assert np.array_equal(store.read("step-1-a", len(state)), state)
    # Any other rank also reads its own file of checksums.
    assert {name for name, _ in requests} == {"get_object"} and len(requests) <= 10 - 1
    ranges = [re.findall(r"\d+", keys["Range"]) for _, keys in requests if "Range" in keys]
    assert 0.99 < sum(int(last) - int(first) for first, last in ranges) / len(state) < 1.02


def test_the_predicted_requests_are_those_of_a_state_in_several_files_and_parts(place, requests, monkeypatch):
    monkeypatch.setattr(dcp_storage, "ONE_INDEX_RANKS", 0)
    monkeypatch.setattr(object_path, "PART_BYTES", 5 << 20)
    for module in (tensor_files, request_counts):
        monkeypatch.setattr(module, "STREAM_BYTES", 16 << 20)
        monkeypatch.setattr(module, "RANGE_BYTES", 4 << 20)
    monkeypatch.setattr(tensor_files, "READ_BYTES", 1 << 18)
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8)))
    trainee = TorchTrainee(model, torch.optim.AdamW(model.parameters()))
    store, state = TorchShelf(place / "job", trainee, 0, 1, "0-0"), flat(trainee)

    def of_tensors():
        return sum(keys.get("Key", "").endswith(".distcp") for _, keys in requests)

    store.write("step-1-a", state)
    assert of_tensors() + 2 == save_requests(len(state)) == 12
    requests.clear()
    store.read("step-1-a", len(state))
    assert 6 <= of_tensors() <= restore_requests(len(state)) - DESCRIBING_READS == 8


def test_a_real_job_makes_the_predicted_requests_and_one_replica_restores(place, tmp_path):
    def requests_until(step):
        """Launch two replicas of two ranks, and return the requests of the two ranks that do not lead."""
        file = tmp_path / f"{step}.txt"
        options = ["--replicas=2", "--ranks=2", f"--folder={tmp_path}/run", f"--checkpoints={place}"]
        words = ["launch", *options, "--", Path(__file__).with_name("counted_requests.py"), file, str(step)]
        subprocess.run([sys.executable, "-m", "fthsdp", *words], check=True, timeout=300)
        return file.read_text().splitlines()

    first = requests_until(2)
    saves = [line for line in first if "/step-2-" in line]
    assert len(saves) == save_requests(100), saves
    assert len(first) - len(saves) == save_requests(100) + 2 * admission_requests(2), first
    reads = [line for line in requests_until(3) if "/step-2-" in line]
    assert len(set(reads)) == len(reads) > 0, "no file is read by both replicas"
    assert len(reads) - 1 + request_counts.RANGES <= restore_requests(100) == 10, reads


def test_a_denied_request_lists_only_the_names_that_begin_with_its_own(place, requests, monkeypatch):
    async def denied(*arguments, **keywords):
        raise PermissionError("access denied")

    for name in ("0-10.json", "1-1/below"):
        (place / name).write_bytes(b"x")
    monkeypatch.setattr("s3fs.S3FileSystem._cat_file", denied)
    monkeypatch.setattr(object_path, "_clients", {})
    requests.clear()
    with pytest.raises(FileNotFoundError):
        (place / "0-1").read_bytes()
    assert [keys["Prefix"] for _, keys in requests] == [f"{place.name}/0-1"]
    for present in ("0-10.json", "1-1"):
        with pytest.raises(OSError, match="access denied"):
            (place / present).read_bytes()


def test_the_command_finds_a_damaged_object(place):
    store, state = storage(place)
    store.write("step-1-a", state)
    store.settle(listing("step-1-a"), 3)
    assert CliRunner().invoke(checkpoints, [str(place), "--verify"]).exit_code == 0
    (files_of(place / "job" / "step-1-a") / "__0_0.distcp").write_bytes(b"other")
    answer = CliRunner().invoke(checkpoints, [str(place), "--verify", "--json"])
    assert answer.exit_code == 1 and "__0_0.distcp is damaged" in json.loads(answer.output)["damage"]


def test_a_renewed_key_for_one_prefix_is_enough(server, tmp_path, monkeypatch):
    def use(key):
        keys = f"[default]\naws_access_key_id={key}\naws_secret_access_key={SECRET}\n"
        (tmp_path / "keys").write_text(keys)

    monkeypatch.setattr(object_path, "_clients", {})
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    use("an-expired-key")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    place = location(f"s3://{BUCKET}/team/llama")
    store, state = storage(place)
    with pytest.raises(OSError, match=r"(?i)access key"):
        store.write("step-1-a", state)
    use(TEAM_KEY)
    with pytest.raises(ConfigError, match="cannot be written"):
        choose_checkpoints(tmp_path / "other", f"s3://{BUCKET}/other/llama")
    assert choose_checkpoints(tmp_path / "run", str(place)) == place
    for name in ("step-1-a", "step-2-a"):
        store.write(name, state)
        store.settle(listing(name), 1)
    assert [entry.step for entry in inventory(place)] == [2]
    assert np.array_equal(store.read("step-2-a", len(state)), state)


@pytest.mark.usefixtures("impatient")
def test_a_launch_is_refused_while_the_store_cannot_be_written(server, place, tmp_path):
    server.relay.down = True
    with pytest.raises(ConfigError, match="cannot be written"):
        choose_checkpoints(tmp_path, str(place))


@pytest.mark.real_time
def test_a_job_trains_and_restarts_in_outages_and_continues_from_the_bucket_alone(server, place, tmp_path):
    def launch(folder, *options):
        port = free_port()
        job = Launched(tmp_path / folder, f"127.0.0.1:{port}")
        words = ["launch", "--folder", job.folder, "--store-port", port, "--checkpoints", place, *options]
        return job, job.fthsdp(*words, "--", "-m", "tests.ftruntime.checkpoints.training")

    job, launcher = launch("first", "--replicas", 1, "--ranks", 2)
    try:
        job.until(lambda: job.head is not None and job.head.checkpoints)
        server.relay.cut_at("__1_0.distcp")
        job.until(lambda: server.relay.down)
        step, saved = job.step, job.head.checkpoints[-1].step
        job.until(lambda: job.status()["unsaved"] and job.step > step + 3)
        server.relay.restore()
        job.until(lambda: job.head.checkpoints[-1].step > max(saved, step))
        launcher.send_signal(signal.SIGTERM)
        job.exit_status(launcher)
        assert job.incarnations == [1] and not job.rollbacks, job.output
    finally:
        job.close()
    assert not list(job.folder.glob("**/*.distcp"))
    last = newest(place)
    shutil.rmtree(job.folder)
    job, launcher = launch("second", "--replicas", 2)
    try:
        job.until(lambda: job.head is not None and len(job.head.chain) > 1)
        assert last.name.startswith(f"step-{job.head.chain[0].step}-"), job.output
        job.all_train()
        job.until(lambda: job.head.checkpoints)
        server.relay.down = True
        with job.restarting(1):
            job.rank(1, 0).kill()
    finally:
        job.close()


def test_a_start_refuses_wrong_keys_but_not_an_outage(place, server, impatient, monkeypatch):
    refuse_unusable(place)
    server.relay.cut_at("probe-")
    refuse_unusable(place)
    assert server.relay.down
    server.relay.restore()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", TEAM_KEY)
    monkeypatch.setattr(object_path, "_clients", {})
    with pytest.raises(ConfigError, match=f"saved in {place} .* credentials"):
        refuse_unusable(place)


def test_a_random_life_of_a_job_loses_nothing_in_a_bucket(place, tmp_path, monkeypatch, capsys):
    play(0, 10, place, tmp_path, monkeypatch, capsys)


@pytest.mark.timeout(900)
def test_a_chain_of_early_ends_stays_bounded_in_a_bucket(place, tmp_path, monkeypatch, capsys):
    play(0, 20, place, tmp_path, monkeypatch, capsys, is_chain=True)


@pytest.mark.timeout(900)
def test_pods_keep_a_finished_model_in_a_bucket_and_go_back_once(place, tmp_path):
    finish_extend_and_go_back(tmp_path, place)


@pytest.mark.parametrize("ranks", [1, 2], ids=["plain", "FSDP2"])
def test_new_pods_upload_nothing_can_go_back_to_their_copy_and_leave_none_behind(place, tmp_path, ranks):
    job = Played(tmp_path, "pods", ranks, place)
    for pod in ("pod 1", "pod 2"):
        assert (job.of(pod, "read"), job.of(pod, "written")) == ({1}, {0})
    assert job.of("back", "step", written=0) == {2}
    assert len({file.parent for file in place.glob("*/initial*/*.distcp")}) == 1


@pytest.mark.parametrize("copy", ["whole", "in parts", "refused", "empty"])
def test_the_server_copies_a_branchs_initial_state_or_else_it_is_uploaded(
    place, requests, tmp_path, monkeypatch, copy
):
    def start(name, until):
        monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(place / name))
        model, optimizer, _ = build(0)
        job = Trainer(model, optimizer, torch.utils.data.DataLoader(torch.ones(8, 512)))
        state = b"".join(job.trainee.state())
        uploaded = sum(len(given.get("Body", b"")) for _, given in requests)
        for step in job.steps(until):
            for x in step:
                step.backward(model(x).sum())
        return job.trainee, state, round(uploaded / len(state), 1)

    def refuse(source, url):
        raise PermissionError(url)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # a Trainer's would outlive the server
    start("first", 1)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(base := newest(place / "first")))
    if copy == "in parts":  # as S3 demands beyond 5 GB
        monkeypatch.setattr("s3fs.core.MANAGED_COPY_THRESHOLD", 1 << 20)
    if broken := {"refused": refuse, "empty": lambda source, url: location(url).write_bytes(b"")}.get(copy):
        monkeypatch.setattr(object_path.ObjectPath, "copy_to", broken)
    requests.clear()
    trainee, state, uploaded = start("second", 2)
    assert uploaded == bool(broken) and ("upload_part_copy" in dict(requests)) == (copy == "in parts")
    delete(files_of(base))
    (file,) = place.glob("second/*/initial*/*.distcp")
    assert not damage(file.parent.with_name("initial"))
    assert TorchShelf(file.parents[1], trainee, 0, 1, "0-0").read("initial", len(state)).tobytes() == state


def test_a_repeated_copy_that_fails_leaves_the_published_initial_state_whole(place, monkeypatch):
    def throttle(source, url):
        raise OSError("SlowDown")

    monkeypatch.setattr(linking, "LINKED_BYTES", 0)
    trainee, me = trained(), SimpleNamespace(replica=0, life=0, position=0)
    TorchShelf(place / "old", trainee, 0, 1, "0-0").write("step-1-0123abcd", state := flat(trainee))
    loaded, final = Loaded(place / "old" / "step-1-0123abcd", range_check(state)), place / "new" / "initial"
    assert linking.link_unchanged(trainee, me, loaded, final)
    monkeypatch.setattr(object_path.ObjectPath, "copy_to", throttle)
    linking.link_unchanged(trainee, me, loaded, final)
    assert not damage(final)


@pytest.mark.slow
@pytest.mark.real_time
def test_a_job_in_a_bucket_is_alive_while_it_writes_its_sign(place, monkeypatch):
    for name, seconds in {"BEAT_S": 0.1, "SILENT_S": 2.0}.items():
        monkeypatch.setattr(f"ftruntime.resume.alive.{name}", seconds)
    sign = Sign(place, "a")
    sign.hold()
    assert not Sign(place, "a").is_free()
    last = (place / "alive-a").read_bytes()
    sign.close()
    (place / "alive-a").write_bytes(last)  # as after a kill
    assert (place / "alive-a").exists() and Sign(place, "a").is_free()
