"""``fthsdp launch --resume`` names only a checkpoint that the script has written to its end."""

import json
import multiprocessing
import os
import pickle
import shutil
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner

from fthsdp.cli import main
from ftruntime.health import step_count
from ftruntime.launch.command import launch
from ftruntime.launch.resume import RECORDS, begin_launch, end_launch, next_arguments
from ftruntime.launch.rules.plain_script import PlainScript
from ftruntime.plain_script import file_watch
from ftruntime.plain_script import saves as _saves
from ftruntime.plain_script.recorder import read_resumed
from ftruntime.plain_script.resume_check import ResumeCheck
from ftruntime.protocol.errors import ConfigError
from tests.processes import Processes, free_port_pair


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


class Kills:
    """Kills the process that pickles it."""

    def __reduce__(self):
        kill()


class Script:
    """Takes the place of a script in a rank whose saves are recorded."""

    def __init__(self, rank):
        self.rank, self.model = rank, torch.nn.Linear(4, 4)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.steps = 0

    def step(self):
        self.model(torch.ones(4)).sum().backward()
        self.optimizer.step()
        self.steps += 1

    def state(self, is_torn=False):
        state = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        return state | {"step": self.steps, "last": Kills() if is_torn else None}


def numbered(script, is_torn):
    torch.save(script.state(is_torn), f"ckpt-{script.steps}.pt")


def in_place(script, is_torn):
    torch.save(script.state(is_torn), "last.pt")


def with_a_copy(script, is_torn):
    numbered(script, False)
    with open("last.pt", "wb") as file:
        torch.save(script.state(is_torn), file)


def with_the_best(script, is_torn):
    numbered(script, is_torn)
    script.step()
    torch.save(script.model.state_dict(), "best.pt")


def pickled(script, is_torn):
    state = script.state(is_torn)
    with open(f"state-{script.steps}.pkl", "wb") as file:
        pickle.dump(state, file)


def pickled_in_place(script, is_torn):
    state = script.state(is_torn)
    with open("state.pkl", "wb") as file:
        pickle.dump(state, file)


def renamed(script, is_torn):
    torch.save(script.state(), "last.pt.tmp")
    if is_torn:
        kill()
    os.replace("last.pt.tmp", "last.pt")


def in_parts(script, is_torn, name="step-{}"):
    (folder := Path(name.format(script.steps))).mkdir()
    torch.save(script.model.state_dict(), folder / "model.pt")
    torch.save(script.optimizer.state_dict(), folder / "optimizer.pt")
    if is_torn:
        kill()
    (folder / "state.json").write_text("{}")


def in_a_renamed_folder(script, is_torn):
    in_parts(script, is_torn, "draft")
    os.rename("draft", f"step-{script.steps}")


def by_dcp(script, is_torn):
    dcp.save(script.state(is_torn), checkpoint_id=f"step-{script.steps}", no_dist=True)


def in_a_pool(script, is_torn):
    script.pool = getattr(script, "pool", None) or ThreadPoolExecutor(1)
    state, name = script.state(is_torn), f"ckpt-{script.steps}.pt"
    script.step()
    script.pool.submit(torch.save, state, name).result()


def without_an_optimizer(script, is_torn):
    state = {"model": script.model.state_dict(), "last": Kills() if is_torn else None}
    torch.save(state, f"ckpt-{script.steps}.pt")
    script.step()
    torch.save(script.model.state_dict(), "best.pt")


def sharded(script, is_torn):
    if is_torn and script.rank:
        kill()
    Path(f"step-{script.steps}").mkdir(exist_ok=True)
    torch.save(script.state(), f"step-{script.steps}/rank{script.rank}.pt")


@pytest.fixture
def life(tmp_path, monkeypatch):
    """Return a function that runs ranks, which save after every tenth step and are killed in or after their
    last save. It returns the next start's argument."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run" / RECORDS).mkdir(parents=True)
    lives = iter(range(100))

    def rank(variables, save, saves, is_torn):
        os.environ.update(variables | {step_count.VARIABLE: step_count.new_slot(0)})
        torch.set_num_threads(1)
        counter = step_count.StepCounter()
        counter.open(), counter.start()
        file_watch.record_saves(tmp_path / "run" / RECORDS, counter)
        script = Script(int(variables["RANK"]))
        for number in range(1, saves + 1):
            while script.steps < 10 * number:
                script.step()
            save(script, is_torn and number == saves)
        kill()

    def run(save, saves, is_torn, text, ranks=1):
        shared = {"FTHSDP_LIFE": str(next(lives)), "WORLD_SIZE": str(ranks)}
        for position in range(ranks):
            arguments = (shared | {"RANK": str(position)}, save, saves, is_torn)
            process = multiprocessing.get_context("fork").Process(target=rank, args=arguments)
            process.start(), process.join(120)
            assert process.exitcode == -signal.SIGKILL
        try:
            arguments = next_arguments(text, (), tmp_path / "run", PlainScript(True, False))
        except FileExistsError:
            return "ends"
        return " ".join(arguments).replace(f"{tmp_path}/", "")

    torch.optim.Adam([torch.zeros(1)])  # which imports much
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("save", "text", "named"),
    [
        (numbered, "{file}", ["", "ckpt-10.pt", "ckpt-10.pt", "ckpt-20.pt"]),
        (numbered, "--step={step}", ["", "ends", "--step=10", "--step=20"]),
        (with_a_copy, "{file}", ["ckpt-10.pt", "ckpt-10.pt", "ckpt-20.pt", "ckpt-20.pt"]),
        (with_the_best, "{file}", ["", "ckpt-10.pt", "ckpt-10.pt", "ckpt-20.pt"]),
        (pickled, "{file}", ["", "ends", "state-10.pkl", "state-10.pkl"]),
        (pickled_in_place, "{file}", ["", "ends", "ends", "ends"]),
        (in_parts, "{folder}", ["ends", "ends", "step-10", "step-10"]),
        (in_a_renamed_folder, "{folder}", ["ends", "ends", "step-10", "step-20"]),
        (by_dcp, "{folder}", ["", "step-10", "step-10", "step-20"]),
        (in_a_pool, "{file}", ["", "ckpt-10.pt", "ckpt-10.pt", "ckpt-20.pt"]),
        (without_an_optimizer, "{file}", ["", "ckpt-10.pt", "ckpt-10.pt", "ckpt-20.pt"]),
    ],
)
def test_a_kill_in_or_just_after_a_save_leaves_a_complete_checkpoint_or_ends_the_job(
    life, tmp_path, save, text, named
):
    found = []
    for saves, is_torn in ((1, True), (1, False), (2, True), (2, False)):
        for path in [*tmp_path.glob("[!r]*"), *tmp_path.glob("run/*/*")]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        found.append(life(save, saves, is_torn, text))
    assert found == named


@pytest.mark.slow
@pytest.mark.parametrize("save", [in_place, renamed])
@pytest.mark.parametrize(("is_torn", "step"), [(True, 10), (False, 20)])
def test_a_kill_while_the_only_checkpoint_is_replaced_leaves_the_earlier_one(life, save, is_torn, step):
    assert life(save, 2, is_torn, "{file}") == "last.pt" and torch.load("last.pt")["step"] == step


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saves", "is_torn", "named"), [(1, True, "ends"), (2, True, "10"), (2, False, "20")]
)
def test_a_save_that_one_rank_has_not_begun_is_not_named(life, saves, is_torn, named):
    assert life(sharded, saves, is_torn, "{step}", ranks=2) == named


@pytest.mark.slow
def test_a_checkpoint_that_was_cut_or_deleted_since_is_passed_over(life):
    assert life(numbered, 3, False, "{file}") == "ckpt-30.pt"
    os.truncate("ckpt-30.pt", 100)
    assert life(numbered, 0, False, "{file}") == "ckpt-20.pt"
    os.remove("ckpt-20.pt")
    assert life(numbered, 0, False, "{file}") == "ckpt-10.pt"


@pytest.mark.slow
def test_no_start_may_overwrite_a_damaged_checkpoint_until_the_user_decides(life, tmp_path):
    def start(*command):
        return next_arguments("-r {file}", command, tmp_path / "run", PlainScript(True, True))

    assert life(in_place, 2, True, "{file}") == "last.pt"
    os.truncate("last.pt", 100)
    for command in (["a.py"], ["a.py", "-r", "pretrained.pt"]):
        with pytest.raises(FileExistsError, match=f"overwrite {tmp_path}/last.pt: .* another --folder"):
            start(*command)
    assert start("a.py", "-r", "last.pt") == ()
    os.remove("last.pt")
    assert list(tmp_path.glob(".last.pt.*")) and start("a.py") == ()


@pytest.mark.slow
def test_a_script_that_has_saved_only_metrics_may_begin_anew(life):
    def metrics(script, is_torn):
        script.optimizer.add_param_group({"params": [torch.zeros(10_000, requires_grad=True)]})
        torch.save(torch.zeros(3), "losses.pt")

    assert life(metrics, 2, False, "{file}") == ""


@pytest.mark.slow
@pytest.mark.parametrize("form", [lambda one: one, lambda one: {"logits": one, "labels": [1, 2]}])
def test_predictions_are_no_checkpoint_and_are_kept_aside_until_there_is_one(life, tmp_path, form):
    def predict(script, is_torn):
        torch.save(form(torch.ones(500, 4)), "predictions.pt")
        script.step()

    assert life(predict, 2, False, "{file}") == ""
    (copy,) = tmp_path.glob("run/saves/aside/*/*")
    assert copy.read_bytes() == Path("predictions.pt").read_bytes()
    assert life(in_place, 1, False, "{file}") == "last.pt" and not copy.exists()


@pytest.mark.slow
def test_a_save_that_is_passed_over_is_kept_aside(life, tmp_path):
    assert life(in_parts, 2, True, "{folder}") == "step-10"
    assert {path.name for path in tmp_path.glob("run/saves/aside/*-step-20/*")} == {
        "model.pt",
        "optimizer.pt",
    }


@pytest.mark.slow
def test_a_file_that_the_script_saves_at_its_own_pace_is_no_part_of_the_checkpoint(life):
    def save(script, is_torn):
        in_place(script, is_torn)
        for _ in range(3):
            torch.save(script.model.state_dict(), "average.pt")
            script.step()

    assert life(save, 2, False, "{folder}").startswith("/")


@pytest.mark.slow
@pytest.mark.parametrize(("text", "named"), [("{folder}", "step-20"), ("{step}", "20")])
def test_an_empty_file_that_marks_a_checkpoint_as_complete_is_no_damage(life, text, named):
    def save(script, is_torn):
        in_parts(script, is_torn)
        Path(f"step-{script.steps}/_SUCCESS").touch()
        script.step()

    assert life(save, 2, False, text) == named
    os.truncate("step-20/optimizer.pt", 0)
    assert life(save, 0, False, text) == named.replace("2", "1")


@pytest.mark.slow
def test_weights_that_the_script_has_left_empty_are_no_such_mark(life):
    def save(script, is_torn):
        in_parts(script, is_torn)
        if script.steps == 20:
            Path("step-20/average.pt").touch()
        script.step()

    assert life(save, 2, False, "{folder}") == "step-10"


@pytest.mark.slow
def test_a_shard_that_dcp_leaves_empty_is_no_damage(life):
    def save(script, is_torn):
        by_dcp(script, is_torn)
        Path(f"step-{script.steps}/__1_0.distcp").write_bytes(b"")  # as a rank without items does
        script.step()

    assert life(save, 2, False, "{folder}") == "step-20"


@pytest.mark.slow
def test_the_folder_best_is_not_named_in_place_of_a_checkpoint_of_dcp(life):
    def save(script, is_torn):
        Path("best").mkdir(exist_ok=True)
        by_dcp(script, is_torn), torch.save(script.state(), "best/model.pt")
        script.step()

    assert life(save, 2, False, "{folder}") == "step-20"


@pytest.mark.slow
def test_a_folder_with_best_in_its_name_is_named_if_only_it_has_an_optimizer(life):
    def save(script, is_torn):
        Path("best_lr").mkdir(exist_ok=True), Path("export").mkdir(exist_ok=True)
        torch.save(script.state(), "best_lr/ckpt.pt")
        torch.save(script.model.state_dict(), "export/model.pt")
        Path("export/loss.pkl").write_bytes(pickle.dumps(1))
        script.step()

    assert life(save, 2, False, "{folder}") == "best_lr"


@pytest.mark.slow
@pytest.mark.parametrize("loads", [True, False], ids=["loads", "takes only the weights"])
@pytest.mark.parametrize("first", ["a warm-up", "a probe"])
def test_a_requeued_script_may_take_other_steps_before_it_continues(life, tmp_path, first, loads):
    def requeued():
        os.environ.update(RANK="0", WORLD_SIZE="1")
        ResumeCheck(rule.earlier(0.0), step_count.StepCounter(), read_resumed(Path("run", RECORDS))).start()
        script = Script(0)
        if first == "a warm-up":
            script.step()
        state = torch.load("last.pt")
        script.model.load_state_dict(state["model"])
        if loads:
            script.optimizer.load_state_dict(state["optimizer"])
        if first == "a probe":
            Script(0).step()
        script.steps = 100
        script.step()
        in_place(script, False)

    assert life(in_place, 2, False, "{file}") == "last.pt"
    next_arguments("{file}", (), tmp_path / "run", rule := PlainScript(True, False))
    time.sleep(0.02)  # a tick of the clock that stamps files
    process = multiprocessing.get_context("fork").Process(target=requeued)
    process.start(), process.join(120)
    assert (process.exitcode, torch.load("last.pt")["step"]) == (0, 101)
    assert [torch.load(path)["step"] for path in tmp_path.glob(".fthsdp-kept-*/*.pt")] == [20]


@pytest.mark.slow
@pytest.mark.parametrize("loads", [True, False])
def test_a_script_that_has_read_its_checkpoint_trains_on_and_loses_no_file(life, tmp_path, loads):
    def save(script, is_torn):
        optimizer = torch.optim.SGD(script.model.parameters(), momentum=0.9)
        optimizer.step()
        torch.save({"model": script.model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt")

    def requeued():
        os.environ.update(RANK="0", WORLD_SIZE="1")
        ResumeCheck(rule.earlier(0.0), step_count.StepCounter(), read_resumed(Path("run", RECORDS))).start()
        script, state = Script(0), torch.load("last.pt")
        script.optimizer = torch.optim.SGD(script.model.parameters(), momentum=0.9)
        if loads:  # a schedule-free optimizer saves other weights than it trains
            script.model.load_state_dict({name: 0.9 * one for name, one in state["model"].items()})
            script.optimizer.load_state_dict(state["optimizer"])
        script.step()
        in_place(script, False)

    assert life(save, 2, False, "{file}") == "last.pt"
    next_arguments("{file}", (), tmp_path / "run", rule := PlainScript(True, False))
    time.sleep(0.02)  # a tick of the clock that stamps files
    process = multiprocessing.get_context("fork").Process(target=requeued)
    process.start(), process.join(120)
    assert (process.exitcode, torch.load("last.pt").get("step")) == (0, 1)
    assert [torch.load(path).get("step") for path in tmp_path.glob(".fthsdp-kept-*/*.pt")] == [None]


@pytest.mark.slow
def test_the_step_is_not_taken_from_the_name_of_another_file(life):
    def save(script, is_torn):
        in_place(script, is_torn)
        torch.save(script.model.state_dict(), f"weights_epoch{script.steps // 10}.pt")

    assert life(save, 3, False, "{file} {step}") == "last.pt 30"


@pytest.mark.slow
def test_a_start_reads_no_more_records_after_ten_times_as_many_saves(life, monkeypatch):
    def often(script, is_torn):
        in_place(script, is_torn)
        script.steps += 9

    parsed, parse = [], _saves._parsed
    monkeypatch.setattr(
        _saves, "_parsed", lambda name, content: parsed.append(content) or parse(name, content)
    )
    read_bytes = []
    for saves in (60, 600):
        parsed.clear()
        assert life(often, saves, False, "{file}") == "last.pt"
        read_bytes.append(sum(map(len, parsed)))
    assert read_bytes[1] <= 1.5 * read_bytes[0]


def test_records_of_a_later_format_are_refused(tmp_path):
    (tmp_path / RECORDS).mkdir()
    (tmp_path / RECORDS / "0-0-7.3.jsonl").touch()
    with pytest.raises(OSError, match="install a newer fthsdp"):
        next_arguments("{file}", (), tmp_path, PlainScript(True, False))


SCRIPT = """
import argparse, json, os, signal
import torch, torch.distributed as dist

class Kills:
    def __reduce__(self):
        os.kill(os.getpid(), signal.SIGKILL)

parser = argparse.ArgumentParser()
parser.add_argument("--resume"), parser.add_argument("--epochs", type=int)
args = parser.parse_args()
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer, first = torch.optim.AdamW(model.parameters()), 0
if args.resume:
    state = torch.load(args.resume)
    model.load_state_dict(state["model"]), optimizer.load_state_dict(state["optimizer"])
    first = state["epoch"] + 1
with open(f"starts-{dist.get_rank()}", "a") as starts:
    print(first, file=starts)
for epoch in range(first, args.epochs):
    for _ in range(3):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
    if dist.get_rank() == 0:
        is_killed = epoch == 2 and os.environ["FTHSDP_LIFE"] == "0"
        torch.save(state | {"last": Kills() if is_killed else None}, f"checkpoint-{epoch}.pth")
dist.barrier()
"""
RESUME = "--resume=--resume {file}"


def starts(folder):
    return [list(map(json.loads, (folder / f"starts-{rank}").read_text().split())) for rank in range(2)]


@pytest.mark.slow
@pytest.mark.forks
def test_a_script_survives_a_kill_in_a_save_and_a_new_launch_continues_it(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        for epochs in (4, 5):
            job.fthsdp("launch", "--nproc-per-node", 2, RESUME, "train.py", "--epochs", epochs)
            assert job.statuses() == [0], job.output
    assert starts(tmp_path) == [[0, 2, 4]] * 2


@pytest.mark.slow
@pytest.mark.forks
def test_the_ranks_of_several_hosts_get_the_same_checkpoint(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    line = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port_pair()}", RESUME]
    with Processes(tmp_path, FTHSDP_TOKEN="a secret of this test") as job:
        for node in range(2):
            job.fthsdp("launch", *line, f"--node-rank={node}", "train.py", "--epochs", 4)
        assert job.statuses() == [0, 0], job.output
    assert starts(tmp_path) == [[0, 2]] * 2


@pytest.mark.slow
@pytest.mark.forks
def test_a_node_refuses_another_experiment_although_its_launcher_lacks_the_script(tmp_path):
    def launch(*arguments):
        port = free_port_pair()
        with Processes(tmp_path, FTHSDP_TOKEN="a secret of this test") as job:
            job.fthsdp("launch", "--ranks=2", "--ranks-per-node=2", "--interface=lo", "--port", port, RESUME)
            job.fthsdp("node", f"127.0.0.1:{port}", "--interface=lo", "--", "train.py", *arguments)
            return job.statuses()[0], job.output

    (tmp_path / "train.py").write_text(SCRIPT)
    assert launch("--epochs", 1)[0] == 0
    before = (tmp_path / "run/saves/experiment.json").read_bytes()
    (tmp_path / "train.py").write_text(SCRIPT + "PENALTY = 2")
    status, output = launch("--epochs", 1)
    assert status and "in train.py" in output and "to begin anew" in output, output
    assert starts(tmp_path) == [[0]] * 2 and (tmp_path / "run/saves/experiment.json").read_bytes() == before
    (tmp_path / "train.py").write_text(SCRIPT)
    assert launch("--epochs", 2)[0] == 0 and starts(tmp_path) == [[0, 1]] * 2
    print(output)


@pytest.mark.slow
@pytest.mark.forks
def test_the_error_for_a_script_that_has_begun_anew_advises_the_option(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--nproc-per-node", 2, "train.py", "--epochs", 4)
        assert job.statuses() == [1] and "--resume='--resume {file}'" in job.output.splitlines()[-1]
        job.fthsdp("launch", "--nproc-per-node", 2, "--resume=--resume {file}", "train.py", "--epochs", 4)
        assert job.statuses() == [2] and "another --folder" in job.output.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.forks
@pytest.mark.parametrize("hosts", [1, 2])
def test_a_new_launch_ends_before_the_script_overwrites_what_it_does_not_load(tmp_path, hosts):
    def launch(resume, epochs):
        line = [f"--nnodes={hosts}", f"--nproc-per-node={2 // hosts}", "--master-addr=127.0.0.1", resume]
        line.append(f"--master-port={free_port_pair()}")
        with Processes(tmp_path, FTHSDP_TOKEN="a secret of this test") as job:
            for node in range(hosts):
                job.fthsdp("launch", *line, f"--node-rank={node}", "train.py", "--epochs", epochs)
            return job.statuses(), job.output

    (tmp_path / "train.py").write_text(SCRIPT)
    assert launch(RESUME, 1)[0] == [0] * hosts
    checkpoint = tmp_path / "checkpoint-0.pth"
    saved = checkpoint.read_bytes()
    statuses, output = launch("--resume=--epochs 2", 2)
    assert statuses == [1] * hosts and "did not load its checkpoint" in output, output
    assert checkpoint.read_bytes() == saved
    checkpoint.write_bytes(saved + b"no longer as it was saved")
    statuses, output = launch(RESUME, 2)
    assert statuses == [1] * hosts and f"could overwrite {checkpoint}" in output, output
    assert checkpoint.read_bytes().startswith(saved) and starts(tmp_path) == [[0, 0]] * 2


@pytest.fixture
def saved(monkeypatch):
    """Lets the folder's records have a checkpoint."""
    newest = SimpleNamespace(file=Path("last.pt"), updates=4)
    monkeypatch.setattr("ftruntime.launch.resume.newest_checkpoint", lambda *_, **__: newest)


def test_a_launch_stores_and_prints_no_secret_of_its_arguments(tmp_path, capsys, saved):
    (tmp_path / "saves").mkdir()
    (tmp_path / "saves/command").write_text("a.py --hf-token hf_First --lr 1")  # as 0.11 has stored it
    begin_launch("-r {file}", ["a.py", "--hf-token", "hf_Renewed", "--lr", "1"], tmp_path, has_run=True)
    assert capsys.readouterr().err == ""
    begin_launch("-r {file}", ["a.py", "--hub", "hf_Third"], tmp_path, has_run=True)
    said = capsys.readouterr().err
    assert "--folder" in said and "hf_" not in said + "".join(map(Path.read_text, tmp_path.glob("saves/*")))


@pytest.mark.parametrize(
    ("is_default", "has_finished", "change", "outcome"),
    [
        (True, False, "--lr 1 --epochs 2", ""),
        (True, True, "--lr 1 --epochs 2", ""),
        (True, False, "--lr 2 --epochs 2", "refused"),
        (True, False, "module", "refused"),
        (True, False, "variable", "refused"),
        (True, False, "settings", "refused"),
        (True, True, "--lr 1 --epochs 3", "warned"),
        (True, True, "--lr 2 --epochs 3", "refused"),
        (False, False, "--lr 2 --epochs 2", "warned"),
        (False, True, "--lr 2 --epochs 2", "refused"),
        (False, True, "--lr 1 --epochs 1", "refused"),
        (False, True, "--lr 2 --epochs 3", "warned"),
    ],
)
def test_a_launch_gets_another_experiments_checkpoint_only_in_a_named_folder_and_to_train(
    tmp_path, monkeypatch, capsys, saved, is_default, has_finished, change, outcome
):
    def launch(words="--lr 1 --epochs 2", edit=""):
        Path("a.py").write_text("import os, helper; os.getenv('SEED'), open('conf.yaml')")
        Path("helper.py").write_text(str(edit == "module"))
        Path("conf.yaml").write_text(str(edit == "settings"))
        monkeypatch.setenv("SEED", str(edit == "variable"))
        begin_launch("-r {file}", ["a.py", *words.split()], Path(), False, is_default)

    monkeypatch.chdir(tmp_path)
    launch()
    end_launch("-r {file}", Path(), has_finished)
    before = Path("saves/experiment.json").read_bytes()
    with (
        pytest.raises(ConfigError, match=r"to continue.*to begin") if outcome == "refused" else nullcontext()
    ):
        launch(change) if change.startswith("-") else launch(edit=change)
    assert ("--folder" in capsys.readouterr().err) == (outcome == "warned")
    assert (Path("saves/experiment.json").read_bytes() == before) == (outcome != "warned")


@pytest.mark.parametrize(
    ("words", "file", "edit", "has_finished", "is_refused"),
    [
        ("--config one.json", "one.json", "lr: 2", False, True),
        ("one.json", "one.json", "lr: 2", False, True),
        ("one.py", "one.py", "lr: 2", False, True),
        ("--metrics one.json", "one.json", "lr: 2", False, False),
        ("", "results.yaml", "lr: 2", False, False),
        ("one.yaml", "one.yaml", "max_epochs: 30", True, False),
        ("one.yaml", "one.yaml", "max_epochs: 10", True, True),
        ("one.yaml", "one.yaml", "max_epochs: 20, eval_steps: 9", True, True),
    ],
)
def test_an_edited_file_is_another_experiment_unless_it_is_an_output_or_raises_the_end(
    tmp_path, monkeypatch, saved, words, file, edit, has_finished, is_refused
):
    def launch():
        begin_launch("-r {file}", ["a.py", *words.split()], Path(), False, not has_finished)

    monkeypatch.chdir(tmp_path)
    Path("a.py").write_text("open('results.yaml', 'w')")
    Path(file).write_text("max_epochs: 20, eval_steps: 5")
    launch()
    end_launch("-r {file}", Path(), has_finished)
    Path(file).write_text(edit)
    with pytest.raises(ConfigError, match=file) if is_refused else nullcontext():
        launch()


def test_a_file_that_the_first_launch_has_not_found_is_its_output(tmp_path, monkeypatch, capsys, saved):
    monkeypatch.chdir(tmp_path)
    Path("a.py").write_text("log = 'metrics.yaml'")
    for step in range(3):
        begin_launch("-r {file}", ["a.py"], Path(), False, True)
        Path("metrics.yaml").write_text(f"step: {step}")
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("resume", "own", "is_refused"),
    [
        ("--resume {file}", "--lr 1", True),
        ("--lr 1 --resume {file}", "--lr 1", True),
        ("{file}", "--lr 1", True),
        ("--init_from=resume", "--init_from=scratch", True),
        ("--resume {file}", "--resume=ckpt-3.pt", False),
        ("ckpt_path={file}", "ckpt_path=last.pt", False),
        ("--init_from=resume", "--init_from=resume", False),
    ],
)
def test_a_folder_that_has_run_without_the_option_needs_a_script_that_resumes(
    tmp_path, resume, own, is_refused
):
    for _ in range(2):  # a refusal must not open the way for the next launch
        with pytest.raises(ConfigError, match="another --folder") if is_refused else nullcontext():
            begin_launch(resume, ["a.py", *own.split()], tmp_path, has_run=True)


def test_the_option_implies_one_replica_and_leaves_the_scripts_own_alone():
    found = launch.make_context(
        "launch", ["--ranks=2", "--resume", "-r {file}", "a.py", "--resume", "b"]
    ).params
    assert (found["replicas"], found["resume"], found["command"]) == (
        1,
        "-r {file}",
        ("a.py", "--resume", "b"),
    )


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["--resume", "-r {path}", "a.py"], "{path}"),
        (["--resume", "-r '{file}", "a.py"], "cannot be split"),
        (["--resume", "out/last.pt", "a.py"], "is a path"),
        (["--replicas=2", RESUME, "a.py"], "one replica"),
        (["--replicas=1", "a.py", "--resume", "latest"], "write --"),
    ],
)
def test_a_bad_option_is_refused_before_the_start(tmp_path, monkeypatch, capfd, words, named):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setitem(sys.modules, "torch.distributed.run", None)
    result = CliRunner().invoke(main, ["launch", "--ranks=1", *words])
    assert result.exit_code == 2 and named in result.output + capfd.readouterr().err
