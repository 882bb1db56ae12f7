"""``fthsdp run`` from end to end: ``python -m tests.emulator.gpu.command_cases [WORD]``."""

import importlib
import json
import multiprocessing
import os
import re
import socket
import sys
import tempfile
from pathlib import Path

import pytest

from emulator.dry_run.planning import read_planning
from emulator.forecast.job_file import read_job
from emulator.forecast.sizes import sizes
from emulator.gpu.models import CONTEXT_BYTES, GIB, format_bytes
from emulator.gpu.timing.commit import commit_seconds
from emulator.gpu.timing.recording import STEP, SYNC_STREAM, read_recordings
from faultinject.checker import check
from fthsdp.cli import main
from tests.emulator.dry_run.users_files import written
from tests.event_logs import whole_log

from .cases import run_cases

HERE = Path(__file__).parent
EXAMPLE = HERE.parents[2] / "examples/rehearse.py"


def rehearse(options, status, *patterns, faults=(), cwd=None):
    """In a new working directory. The output, with the job's log and report, must match all ``patterns``."""
    os.chdir(cwd or tempfile.mkdtemp(dir=root))
    Path("faults.json").write_text(json.dumps({"schema": 1, "faults": list(faults)}))

    if not re.search("--(folder|replicas|vary) ", options.partition("-- ")[0]):
        options = f"--folder reported {options}"

    def command():
        descriptor = os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        for standard in (1, 2):
            os.dup2(descriptor, standard)
        os.environ["DRY_RUN_PID"] = str(os.getpid())
        main(["run", "--mock-gpu", "h100:2", *options.split()])

    process = multiprocessing.get_context("fork").Process(target=command)
    process.start()
    process.join()
    files = [Path("output"), *Path().rglob("output.log"), *Path().rglob("report.txt")]
    output = "".join(file.read_text() for file in files)
    assert process.exitcode == status and all(re.search(pattern, output) for pattern in patterns), output


def case_collectives_give_the_right_values_in_any_order_of_streams():
    rehearse(f"--order-seed 1 -- {HERE / 'collective_program.py'}", 0, " 0 skipped")


def case_a_small_job_runs_the_runtimes_device_code_through_a_kill_without_a_race():
    rehearse(
        f"--replicas 2 --faults faults.json --order-seed 2 -- {EXAMPLE} --width 8 --length 4 --steps 5",
        0, "sent in full", "substituted: FTAR's kernel: a thread",
        "real: .*FTAR's native loop", "substituted: RDMA", "PASSED",
        "replica 1, restart 1: done", r"gradient +[1-9]\d* +0 +held",
        faults=[{"kind": "crash", "rank": [1, 1], "step": 1, "point": "apply.begin"}],
    )  # fmt: skip


def case_a_folded_job_unfolds_the_rank_that_a_fault_hits():
    rehearse(
        f"--replicas 2 --ranks 256 --fold --faults faults.json --folder job -- {EXAMPLE} --steps 5",
        0, r"8 of 512 ran .*\(rank 0, 1, 2, 200 ", "one element stood", "replica 1, restart 1: done",
        r"\d\d ran the real protocol .*; 4\d\d were not started", r"convergence +1 +0 +held",
        r"exactly_once +[1-9]\d* +0 +held", r"gradient +[1-9]\d* +0 +held",
        faults=[
            {"kind": "gpu_lost", "host": [1, 25], "step": 1, "phase": "forward"},
            {"kind": "pause", "replica": 0, "step": 3, "point": "store.commit", "duration": 0.1},
        ],
    )  # fmt: skip
    planning = read_planning(Path("job"))
    assert -(-planning.gradient_bytes // 2**20) == 33
    step = json.loads(Path("job/rehearsal.json").read_text())["step"]
    job = read_job(Path("job"))
    assert step["low_seconds"] < job.model.step_seconds == step["seconds"] < step["high_seconds"]
    assert step["busy_seconds"]["products"] > 0, "a whole step is timed, not one call of the optimizer"
    assert (job.cluster.gpus, sizes(job).gradients >> 20) == (512, 32)
    assert abs(sizes(job).state - planning.state_bytes) / 2**30 < 1e-6 and job.model.activations_gib > 0


def case_the_predicted_step_leaves_out_the_audit_of_each_tensor():
    rehearse(f"--replicas 1 --ranks 8 --fold --folder job -- {EXAMPLE} --steps 4", 0, "one element stood")
    actions = [action for action, *_ in read_recordings(Path("job/operations.json.xz"))[0].entries]
    *_, begin, end = (at for at, action in enumerate(actions) if action == STEP)
    assert (waits := actions[begin:end].count(SYNC_STREAM)) < 10, waits


def case_folded_ranks_vote_and_meet_faults_of_processes_network_and_store():
    rehearse(
        f"--replicas 2 --ranks 64 --fold --faults faults.json --folder job -- {EXAMPLE} --steps 8",
        0, "6 of 128 ran your script", "the store ended", "rank 50 of replica 1 crashes",
        "replica 1, restart 1: done",
        faults=[
            {"kind": "partition", "link": [[0, 40], [1, 40]], "step": 1, "phase": "plan", "duration": 1},
            {"kind": "store_lost_answer", "step": 2, "phase": "plan"},
            {"kind": "store_restart", "step": 4, "phase": "plan", "duration": 0.1},
            {"kind": "crash", "rank": [1, 50], "step": 6, "phase": "backward"},
        ],
    )  # fmt: skip
    log = whole_log(Path("job"))
    meta, healed_s = log[0][2], next(entry[1] for entry in log if entry[0] == "heal")
    assert meta["ranks_per_replica"] == sum(meta["counts"]) == 64
    assert [entry[2:5] for entry in log if entry[0] == "crash"] == [[1, 1, 50]]
    assert sorted(e[4] for e in log if e[0] == "over" and e[2] == 1) == meta["positions"]
    assert min(e[1] for e in log if e[0] == "applied" and e[13] == 3) > healed_s - 0.5  # all waited for 40
    assert not check([e for e in log if not (e[0] == "computed" and e[4] == 33)]).ok


def case_a_zombie_is_fenced_and_a_spoilt_gradient_and_a_stuck_loader_do_no_harm():
    rehearse(
        f"--replicas 2 --ranks 1 --faults faults.json -- {EXAMPLE} --width 8 --length 4 --steps 8",
        0, "replica 1 freezes.*zombie at", "replica 1, restart 1: done", r"fencing +[1-9]\d* +0 +held",
        faults=[
            {"kind": "nan_gradient", "rank": [0, 0], "step": 1, "phase": "forward"},
            {"kind": "zombie", "replica": 1, "step": 3, "phase": "backward", "delay": 1},
            {"kind": "loader_stuck", "replica": 0, "step": 5, "phase": "forward", "duration": 3},
        ],
    )  # fmt: skip


def case_a_flipped_bit_in_the_state_shows_in_the_journals():
    """The job ends before the next comparison, which would stop it, and well after the fault, or the dry run
    might add a step."""
    rehearse(
        f"--replicas 2 --ranks 1 --faults faults.json --folder job -- {EXAMPLE} --width 8 --steps 8",
        0, "the parameters of rank 0 of replica 1",
        faults=[{"kind": "corrupt_parameter", "rank": [1, 0], "step": 5, "phase": "forward"}],
    )  # fmt: skip
    assert check(whole_log(Path("job"))).corruptions_seen


def case_ranks_on_one_gpu_are_refused_by_nccl():
    rehearse(f"--json out.json -- {HERE / 'join_program.py'} forget", 1, "failed: .*Duplicate GPU detected")
    summary = json.loads(Path("out.json").read_text())
    assert summary["exit_status"] == 1 and "peaks add up to 120" in summary["problems"][0]


def case_a_shell_script_starts_ranks_with_torchrun_and_they_join_uneven_inputs():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    script = Path(root, "train.sh")
    script.write_text(
        f"{sys.executable} -m torch.distributed.run --nproc-per-node $(nvidia-smi -L | wc -l) "
        f"--master-addr 127.0.0.1 --master-port {port} {HERE / 'join_program.py'}"
    )
    rehearse(f"--json out.json -- {script}", 0, "rank 0 is done on cuda:0", "rank 1 is done on cuda:1")
    summary = json.loads(Path("out.json").read_text())
    assert summary["memory"]["allocated_bytes"] >> 30 == 60 and not summary["problems"]
    assert "NCCL" in [each["part"] for each in summary["substituted"]]


def case_a_child_runs_the_rehearsed_trainer_and_its_race_can_be_ignored():
    variables = "RANK=0 LOCAL_RANK=0 WORLD_SIZE=1 MASTER_ADDR=127.0.0.1 MASTER_PORT=0"
    child = f"env {variables} {sys.executable} {EXAMPLE} --steps 1 --mistake event"
    rehearse(
        f"--ignore-race rehearse.py -- {child}", 0, "one element stood", "mention rehearse.py were ignored"
    )


def case_an_endless_program_is_stopped_and_its_step_is_predicted():
    Path(root, "endless.py").write_text(
        "import torch\n"
        "layer = torch.nn.Linear(8192, 8192, bias=False, device='cuda', dtype=torch.bfloat16)\n"
        "optimizer = torch.optim.SGD(layer.parameters())\n"
        "while True:\n"
        "    layer(layer.weight.new_empty(1 << 16, 8192)).sum().backward()\n"
        "    optimizer.step()\n"
    )
    rehearse(f"--ranks 1 --steps 3 --folder out -- {root}/endless.py", 0, "step time: ", "MiB parameters")
    step = json.loads(Path("out/rehearsal.json").read_text())["step"]
    assert step["mfu"] * step["seconds"] * 989e12 == pytest.approx(4 * (1 << 16) * 8192**2)
    assert 0.5 < step["mfu"] < 0.9
    assert sorted(os.listdir("out")) == ["operations.json.xz", "rehearsal.json", "report.txt"]


def case_the_predicted_step_of_a_trainer_includes_its_commit():
    Path(root, "commits.py").write_text(
        "import torch, fthsdp\n"
        "layer = torch.nn.Linear(8192, 8192, bias=False, device='cuda', dtype=torch.bfloat16)\n"
        "data = torch.utils.data.DataLoader(range(9))\n"
        "for step in fthsdp.Trainer(layer, torch.optim.SGD(layer.parameters()), data).steps(6):\n"
        "    for _ in step:\n"
        "        step.backward(layer(layer.weight.new_ones(1 << 16, 8192)).mean())\n"
    )
    rehearse(f"--ranks 1 --folder out -- {root}/commits.py", 0, "the Trainer's commit")
    step = json.loads(Path("out/rehearsal.json").read_text())["step"]
    kernels_s = step["busy_seconds"]["products"] + step["busy_seconds"]["memory"]
    assert 1 <= (step["seconds"] - kernels_s) / commit_seconds(replicas=1, tensors=1) < 1.5, step


def forecast(options, steps, *faults):
    """Return the summary and the planning of three replicas with a constant batch, and their usual memory."""
    program = f"{HERE / 'forecast_program.py'} {steps}"
    options = f"--replicas 3 --ranks 16 --faults faults.json --folder job {options} -- {program}"
    rehearse(options, 0, faults=faults)
    summary, planning = (
        json.loads(Path(f"job/{name}.json").read_text()) for name in ("rehearsal", "planning")
    )
    usual = re.search("outside faults and recoveries: (.*)", Path("job/report.txt").read_text())
    return summary, planning, usual[1] if usual else format_bytes(summary["memory"]["allocated_bytes"])


def case_the_figures_agree_with_and_without_faults_across_seeds_and_with_fold():
    crash = {"kind": "crash", "rank": [1, 0], "step": 1, "point": "compute.launch"}
    in_mid_step = {**crash, "step": 0, "point": "compute.bucket"}
    healthy, planned, usual = forecast("--fold", 6)
    runs = [("--fold", 2, crash), ("--seed 1", 10, crash), ("--seed 2", 2, in_mid_step)]
    for options, steps, fault in runs:
        summary, planning, outside_faults = forecast(options, steps, fault)
        assert "replica 1 has caught up" in Path("output").read_text()
        for key in ("seconds", "high_seconds", "mfu", "tokens_per_second_per_gpu", "forward_flops"):
            assert summary["step"][key] == pytest.approx(healthy["step"][key], rel=0.01), (options, key)
        assert outside_faults == usual and summary["caveats"] == healthy["caveats"]
        for key in planned.keys() - {"timeout_factor", "problem", "model", "steps", "warnings"}:
            tolerance = 0.1 if key == "host_needed_bytes" else 0.01  # it has the process's own memory
            assert planning[key] == (planned[key] and pytest.approx(planned[key], tolerance)), (options, key)
        assert planning["model"] == planned["model"]
        # A survivor holds gradients during its second microbatch, and that must fit too.
        taken = healthy["memory"]["spare_bytes"] - summary["memory"]["spare_bytes"]
        assert taken == pytest.approx(planned["gradient_bytes"], rel=0.1), options


def planning_of(options, program, *faults):
    options = f"--mock-gpu h100:8 {options} --fold --folder job -- {HERE / 'facts_program.py'} {program}"
    rehearse(options, 0, faults=faults)
    return read_planning(Path("job"))


def case_a_dry_run_whose_faults_leave_no_healthy_step_gives_all_that_a_forecast_needs():
    crash = {"kind": "crash", "rank": [1, 0], "step": 0, "point": "compute.launch"}  # it is back for step 2
    planning = planning_of("--replicas 2 --ranks 2 --faults faults.json", "ddp 3", crash)
    assert "running again without faults" in Path("output").read_text() and planning.step_seconds
    assert (planning.model.parameters, planning.model.trained_parameters) == (3_000_000, 2_000_000)
    assert planning.model.state_bytes == planning.state_bytes and planning.steps == 3
    assert planning.needed_bytes > planning.peak_bytes and planning.host_needed_bytes > 4 * GIB
    (pause,) = planning.pauses
    assert pause.every_steps == 500 and 0.5 < 100 * 2 * 16384**3 / 989e12 / pause.seconds < 1
    assert planning.stream.seconds_per_step > 2 * 2 * 0.002, "two replicas take turns in each share"
    said = {warning.code: warning.text for warning in planning.warnings}
    assert "every=700" in said["coverage"] and "no_seek" in said


def case_the_models_size_is_true_in_sharded_layouts():
    for layout, ranks, rank_bytes in (("hsdp", 32, 28e6 / 8), ("tp", 20, 24e6 / 10 + 4e6)):
        planning = planning_of(f"--replicas 1 --ranks {ranks}", f"{layout} 2")
        assert (planning.model.parameters, planning.model.trained_parameters) == (3_000_000, 2_000_000)
        assert (planning.model.state_bytes, planning.state_bytes) == pytest.approx((28e6, rank_bytes), 1e-3)
        assert "begins with other rows at each of" in Path("job/output.log").read_text()
    assert planning.model.mesh == {"dp": 2, "tp": 10} and "--unfold 10" in Path("output").read_text()


def case_steps_end_a_job_with_replicas_whose_own_end_is_kept():
    planning = planning_of("--replicas 2 --ranks 1 --steps 4 --random-faults 1", "ddp 40000")
    assert planning.steps == 40000 and planning.step_seconds and not planning.growth_bytes
    assert "again" not in Path("output").read_text().replace("trains again", "")
    assert "the loop has ended" in Path("job/output.log").read_text()


def case_steps_end_a_trainers_loop_and_the_script_goes_on():
    said = "the loop has ended", "the first 3 steps, the code after the loop", "predicted step time"
    rehearse(f"--ranks 1 --steps 3 -- {HERE / 'facts_program.py'} ddp 100000", 0, *said)


def case_a_start_names_its_phases_and_a_restart_builds_one_extra_loader():
    fault = {"kind": "crash", "rank": [1, 0], "step": 1, "point": "compute.launch"}
    options = (
        f"--replicas 3 --ranks 8 --fold --faults faults.json --folder job -- {HERE}/slow_start_program.py"
    )
    rehearse(options, 0, "24 of 24 shards was read", faults=[fault])
    seen = (written("job", ".") / "seen").read_text()
    restart = [line[4:] for line in seen.splitlines() if line.startswith("1.1 ")]
    assert set(restart) == {"SCRIPT", "IMPORTS", "reaped", "loader", "DATA", "WARM_UP"}, restart
    assert restart.count("loader") == 3, "shard 0, its own shard, and that once more for the check"
    rehearse(f"{options} reshuffled", 1, "the order of shard 8 of 24 in epoch 0 differs", faults=[fault])


SHARING = """import functools, os, torch
local = int(os.environ["LOCAL_RANK"])
gib = functools.partial(torch.empty, 1 << 30, dtype=torch.uint8, device="cuda")
{}
torch.cuda.set_device(local)
{}
layer = torch.nn.Linear(8, 8, device="cuda")
optimizer = torch.optim.SGD(layer.parameters())
for _ in range(2):
    layer(torch.ones(8, device="cuda")).sum().backward()
    {}
    optimizer.step()
"""


def sharing(options, before="", after="", in_step="", status=0):
    """Return the summary for four L4s of a program with these lines around ``set_device``, and in a step."""
    Path(root, "sharing.py").write_text(SHARING.format(before, after, in_step))
    rehearse(f"--mock-gpu l4:4 --json out.json {options} -- {root}/sharing.py", status)
    return json.loads(Path("out.json").read_text())


def case_the_memory_is_that_of_the_fullest_gpu_also_with_fold():
    for options in ("", "--fold", "--fold --unfold 2", "--fold --ranks 64"):
        summary = sharing(options, before="kept = gib(3).to(local)")
        assert summary["memory"]["allocated_bytes"] == pytest.approx(12 * GIB + 3 * CONTEXT_BYTES, rel=0.01)
        assert re.search(r"4 ranks .* share GPU 0 .*sharing.py:4 .*set_device", summary["answer"]), options
        assert "no mistake" not in Path("output").read_text()
    summary = sharing("--fold", before="kept = gib(7).to(local)", status=1)
    assert summary["fits"] is False and "sharing.py:4" in summary["problems"][0]


def case_a_job_with_replicas_counts_the_ranks_without_the_script_on_gpu_0():
    program = (HERE / "forecast_program.py").read_text()
    Path(root, "early.py").write_text(f"import torch\nkept = torch.empty(1 << 28, device='cuda')\n{program}")
    for options in ("--fold", "--seed 1"):
        options = f"--mock-gpu h100:8 --replicas 2 --ranks 32 {options} --folder job -- {root}/early.py 3"
        rehearse(
            options, 0, r"GPU memory +fits .* 8 ranks .* share GPU 0 .*early.py:2", "predicted step time"
        )
        assert json.loads(Path("job/planning.json").read_text())["peak_bytes"] > 8 * GIB + 7 * CONTEXT_BYTES


def saved_on_gpu_0():
    sharing("--fold", after="torch.save(torch.ones(8, device='cuda:0'), 'saved.pt')")
    return (written("reported", ".") / "saved.pt").absolute()


def case_a_load_without_map_location_is_named():
    load = f"torch.load('{saved_on_gpu_0()}'{{}})"
    for options in ("", "--fold"):
        assert re.search(
            "GPU 0 .*sharing.py:6 .*map_location", sharing(options, after=load.format(""))["answer"]
        )
    honest = sharing("--fold", after=load.format(", map_location=f'cuda:{local}'"))
    assert "share" not in honest["answer"]


def case_a_load_into_cached_memory_is_named():
    load = f"torch.ones(8, device=local); torch.load('{saved_on_gpu_0()}')"
    assert re.search("GPU 0 .*sharing.py:6 .*map_location", sharing("--fold", after=load)["answer"])


def case_ranks_that_keep_to_their_own_gpus_share_none():
    for options in ("", "--fold"):
        summary = sharing(options, before="kept = gib(15, device=local)")
        assert summary["memory"]["allocated_bytes"] >> 30 == 15 and len(summary["caveats"]) == 1
        assert "no mistake" in Path("output").read_text()
    assert "share" not in sharing("--fold --ranks 2", after="gib(15, device=local + 2)")["answer"]


def case_a_folded_ranks_gpu_counts_what_another_rank_puts_there():
    summary = sharing("--fold", after="kept = gib(12), local or gib(12, device=2)", status=1)
    assert re.search(r"2 ranks \(0, 2\) share GPU 2 .*sharing.py:6", summary["problems"][0])


def case_memory_that_guests_release_before_the_training_is_not_added_to_its_peak():
    summary = sharing("", before="gib(3)", after="torch.cuda.empty_cache()", in_step="gib(15)")
    assert summary["memory"]["allocated_bytes"] == pytest.approx(15 * GIB + 3 * CONTEXT_BYTES, rel=0.01)


def case_spawned_ranks_share_a_gpu_and_programs_that_follow_each_other_do_not():
    Path(root, "spawns.py").write_text(
        "import os, torch, torch.distributed as dist\n"
        "def main(rank):\n"
        "    dist.init_process_group('gloo', f'file://{os.getcwd()}/store', rank=rank, world_size=2)\n"
        "    torch.empty(12 << 30, dtype=torch.uint8, device='cuda')\n"
        "    dist.barrier()\n"
        "if __name__ == '__main__':\n"
        "    torch.multiprocessing.spawn(main, nprocs=2)\n"
    )
    rehearse(f"--mock-gpu l4:2 --ranks 1 -- {root}/spawns.py", 1, "share GPU 0 .*spawns.py:4")
    program = f"{sys.executable} -c \"import torch; torch.empty(3 << 30, device='cuda')\""
    Path(root, "turns.sh").write_text(f"RANK=0 {program}\nsleep 1\nRANK=1 {program}")
    rehearse(f"--mock-gpu l4:2 -- {root}/turns.sh", 0, "no mistake")


def case_a_model_that_has_only_a_config_is_fine_tuned_and_the_answer_comes_first():
    sizes = {"hidden_size": 4096, "intermediate_size": 8192, "num_hidden_layers": 2, "vocab_size": 65536}
    config = {"model_type": "llama", "tie_word_embeddings": True, "dtype": "bfloat16", **sizes}
    Path(root, "model").mkdir()
    Path(root, "model/config.json").write_text(json.dumps(config))
    Path(root, "model/model.safetensors").write_text("version https://git-lfs.github.com/spec/v1")
    program = f"{EXAMPLE.with_name('finetune.py')} --model {root}/model --length 64"
    rehearse(f"--mock-gpu l4 --steps 2 --json out.json -- {program}", 0, "weights of .*model: not downloaded")
    lines = [line for line in Path("output").read_text().splitlines() if line.startswith("dry run: ")]
    assert lines[1].startswith("dry run: PASSED") and lines[-1].startswith("dry run: Not tested: ")
    assert (
        re.search(r"FITS: .* to spare; this covers the first 2 steps", lines[2]) and "limited by" in lines[3]
    )
    memory = json.loads(Path("out.json").read_text())["memory"]
    assert memory["peak_by_purpose"]["frozen weights"] // 2 // 10**6 == 604, "the embedding counts once"
    assert sorted(os.listdir(Path(root, "model"))) == ["config.json", "model.safetensors"]


def answer_for(body, options="", status=0):
    """Return the JSON summary for an L4 of a program that may call ``step(rows)`` and ``gib(size)``."""
    Path(root, "steps.py").write_text(
        "import torch\n"
        "layer = torch.nn.Linear(1024, 1024, device='cuda')\n"
        "optimizer = torch.optim.SGD(layer.parameters())\n"
        "gib = lambda size: torch.empty(int(size * 2**30), dtype=torch.uint8, device='cuda')\n"
        "def step(rows=512):\n"
        "    layer(torch.empty(rows, 1024, device='cuda')).sum().backward()\n"
        "    optimizer.step()\n" + body
    )
    rehearse(f"--mock-gpu l4 --json out.json {options} -- {root}/steps.py", status)
    return json.loads(Path("out.json").read_text())


def case_a_program_that_does_not_fit_learns_its_need_and_the_gpus_that_hold_it():
    summary = answer_for("kept = [gib(1) for _ in range(60)]\nwhile True: step()", status=1)
    assert summary["fits"] is False and summary["memory"]["allocated_bytes"] >> 30 == 60
    assert re.search(
        r"needs 60.5\d GiB of 22.00 GiB, with 60.00 GiB .*memory: a100, h100,", summary["answer"]
    )
    assert len(summary["problems"]) == 1 and "OutOfMemoryError" in summary["problems"][0]


def case_a_program_that_catches_out_of_memory_errors_gets_them_in_both_runs():
    search = (
        "size = 1\ntry:\n    while True: gib(2 * size); size *= 2\nexcept RuntimeError: kept = gib(size)\n"
    )
    summary = answer_for(search + "step(); step()")
    assert summary["fits"] and "caught 1 out-of-memory error," in summary["answer"]
    assert answer_for(search + "step(); gib(10); step()", status=1)["memory"]["allocated_bytes"] >> 30 == 26
    assert answer_for(search, status=3)["fits"] is None
    assert answer_for(search + "1 / 0", status=1)["fits"] is None
    exits = "try: gib(30); 1 / 0\nexcept Exception: raise SystemExit(1)"
    assert "needs at least 30." in answer_for(exits, status=1)["answer"]


def case_the_allocator_cannot_reserve_the_memory_of_the_context():
    summary = answer_for("gib(10); kept = gib(5.5); gib(11.8); step(); step()", status=1)
    assert summary["fits"] is False and "fragmentation" in summary["answer"]


def case_a_leak_does_not_fit_and_growth_that_stops_does():
    loop = "from collections import deque\nq = deque([], {})\nfor _ in range({}):\n q.append({}); step()"
    leak = answer_for(loop.format(None, 10**6, "gib(1)"), "--steps 3", status=1)
    assert leak["fits"] is False and "1.00 GiB a step, and fills a GPU at about step 22" in leak["answer"]
    leak = answer_for(loop.format(None, 10**6, "gib(0.1).cpu()"), "--steps 3", status=1)
    assert "fills a host at about step 9" in leak["answer"]
    bounded = answer_for(loop.format(10, 10**6, "gib(1)"), "--steps 3")
    assert bounded["memory"]["allocated_bytes"] >> 30 == 11, "the longer run's peak counts"
    assert answer_for(loop.format(None, 12, "gib(1)"), "--steps 3")["fits"]


def case_the_code_after_a_shortened_loop_runs():
    ranged = "def train():\n for epoch in range(99):\n  for _ in range(10**6):\n   step()\ntrain()\n"
    loaded = "def train():\n for _ in torch.utils.data.DataLoader(range(10**6)):\n  step()\ntrain()\n"
    counted = "def train(n=0):\n while n < 10**6:\n  step(); n += 1\ntrain()\n"
    for loop in (ranged, loaded, counted + "train()\n"):
        export = answer_for(f"{loop}gib(30)", "--steps 3", status=1)
        assert export["fits"] is False and export["memory"]["allocated_bytes"] >> 30 == 30
    endless = "for _ in torch.utils.data.DataLoader(range(10**9)): pass\ngib(5)"
    (covered,) = answer_for(ranged + endless, "--steps 3")["caveats"]
    assert "3 steps, the code after the loop, but not" in covered
    (covered,) = answer_for(f"{ranged}torch.load('best.pt')", "--steps 3")["caveats"]
    assert re.search("or the code after the loop, which .* FileNotFoundError", covered)
    assert "same device" in answer_for(f"{ranged}layer(torch.ones(1, 1024))", "--steps 3", 1)["problems"][0]
    summary = answer_for(f"{ranged}torch.zeros(3).view(-1, 1000)", "--steps 3", 1)
    assert "leave --steps out" in summary["answer"]
    assert "numpy" in answer_for(f"{ranged}{endless}\ngib(1).numpy()", "--steps 3", 1)["problems"][0]


def case_an_optimizer_that_only_a_checkpoints_load_has_stepped_is_not_tested():
    load = "layer.weight.grad = torch.zeros_like(layer.weight); optimizer.step()"
    summary = answer_for(load, status=3)
    assert summary["fits"] is None and "never stepped" in summary["problems"][0]


def case_a_host_holds_what_its_ranks_have_written():
    built = "big = torch.nn.Linear(1 << 17, 1 << 18)"  # 128 GiB, and four L4s come with 384
    assert sharing("--fold", after=built, status=1)["host_memory"]["needed_bytes"] // GIB // 16 == 32
    honest = "big = torch.empty(1 << 35) if local else torch.zeros(1 << 35)"
    assert sharing("--fold", after=honest)["host_memory"]["needed_bytes"] // GIB // 16 == 8


def case_a_folded_job_finds_a_literal_gpu_and_the_global_rank_as_a_device():
    literal = "layer(torch.ones(8, device='cuda:0'))"
    assert "rank 1 failed" in sharing("--fold", in_step=literal, status=1)["problems"][-1]
    by_rank = "torch.cuda.set_device(int(os.environ['RANK']))"
    assert "rank 4 failed" in sharing("--fold --ranks 64", after=by_rank, status=1)["problems"][0]


def case_the_answer_names_what_it_has_not_run_and_differing_shapes():
    (steady,) = answer_for("while True: step()", "--steps 3")["caveats"]
    assert steady.endswith("3 steps, but not a later evaluation or a later save or the code after the loop")
    _, shapes = answer_for("for n in (1, 2, 3): logits = gib(n); step(512 * n)")["caveats"]
    assert shapes.startswith("shapes differ")


def case_an_error_of_the_mock_is_not_blamed_on_the_program():
    plant = "from _fthsdp.emulator.gpu import installed\ninstalled()"
    for body in (
        f"{plant}.trend.backward_flops = None; step()",
        f"{plant}.before_allocation = None; gib(1)",
        "torch.cuda.MemPool()",
    ):
        summary = answer_for(body, status=3)
        assert summary["fits"] is None and "not tested" in summary["answer"]
        assert "failed" not in summary["answer"] + "".join(summary["problems"])
    for body in ("layer(gib(1).float())", "gib(1).sum(7)", "layer.wieght"):
        assert "the program failed" in answer_for(body, status=1)["answer"]


def case_a_t4_lacks_bfloat16_and_fused_attention_in_it():
    attend = (
        "q = torch.empty(1, 8, 4096, 64, device='cuda', dtype=torch.{0})\n"
        "torch.nn.functional.scaled_dot_product_attention(q, q, q)\n"
        "with torch.autocast('cuda', torch.{0}): step()"
    )
    assert answer_for(attend.format("half"), "--mock-gpu t4")["memory"]["allocated_bytes"] < 1 << 26
    summary = answer_for(attend.format("bfloat16"), "--mock-gpu t4", status=1)
    assert summary["memory"]["allocated_bytes"] > 1 << 29 and "no bfloat16" in summary["problems"][0]


def case_a_short_run_of_a_hugging_face_trainer_has_its_longest_batch_and_an_evaluation():
    program = """
import transformers
class Model(torch.nn.Linear):
    def forward(self, input_ids, labels):
        gib(input_ids.size(1) * (1 if self.training else {}))
        return dict(loss=super().forward(torch.ones(input_ids.size(1), 4, device="cuda")).sum())
rows = [dict(input_ids=[0] * (9 if n == 77 else 1 + n % 3), labels=0) for n in range(500)]
batches = dict(per_device_train_batch_size=1, per_device_eval_batch_size=1)
arguments = transformers.TrainingArguments("out", eval_strategy="epoch", **batches)
transformers.Trainer(Model(4, 4), arguments, train_dataset=rows, eval_dataset=rows).train()
print("exported")
"""
    summary = answer_for(program.format(0), "--steps 3")
    assert summary["memory"]["allocated_bytes"] >> 30 == 9 and "exported" in Path("output").read_text()
    assert summary["caveats"] == [
        "this covers the first 3 steps, the longest batch, an evaluation, the code after the loop, "
        "but not a later save"
    ]
    assert answer_for(program.format(3), "--steps 3", status=1)["memory"]["allocated_bytes"] >> 30 == 27


def case_a_search_finds_the_largest_batch_that_fits():
    Path(root, "batch.py").write_text(
        "import sys, torch\n"
        "layer = torch.nn.Linear(1024, 1024, device='cuda')\n"
        "optimizer = torch.optim.SGD(layer.parameters())\n"
        "while True:\n"
        "    layer(torch.empty(int(sys.argv[1]) << 20, 1024, device='cuda')).sum().backward()\n"
        "    optimizer.step()\n"
    )
    options = f"--ranks 1 --memory-gib 14 --vary n=1..2 --json out.json -- {root}/batch.py {{n}}"
    rehearse(options, 0, "the largest that fits: n=1\n", "n=2: DOES NOT FIT: it needs 16")
    assert [each["fits"] for each in json.loads(Path("out.json").read_text())["trials"]] == [True, False]


def case_a_folded_job_passes_the_barrier_of_a_new_group_and_compiles_checkpointed_attention():
    Path(root, "barrier.py").write_text(
        "import os, torch, torch.distributed as dist\n"
        "from torch.utils.checkpoint import checkpoint\n"
        "os.environ['TORCH_DIST_INIT_BARRIER'] = '1'\n"
        "dist.init_process_group('nccl', timeout=__import__('datetime').timedelta(seconds=20))\n"
        "torch.cuda.set_device(dist.get_rank())\n"
        "dist.new_group([0, 2])\n"
        "dist.broadcast(torch.ones(1, device='cuda'), 2)\n"
        "attend = lambda q: torch.nn.functional.scaled_dot_product_attention(q, q, q).sin()\n"
        "q = torch.empty(4, 8, 1024, 64, device='cuda', dtype=torch.half, requires_grad=True)\n"
        "torch.compile(lambda q: checkpoint(attend, q, use_reentrant=False))(q).sum().backward()\n"
    )
    said = "Inductor planned", "no optimizer has stepped twice", "a broadcast from a folded rank"
    rehearse(f"--mock-gpu h100:4 --fold -- {root}/barrier.py", 0, *said)


def case_two_hosts_compile_a_graph_once_and_get_the_same_kernels_and_memory():
    Path(root, "shared.py").write_text(
        "import os, torch, torch.distributed as dist\n"
        "from torch._dynamo.utils import counters\n"
        "from _fthsdp.emulator.gpu import installed\n"
        "dist.init_process_group('gloo')\n"
        "x = torch.empty(4096, 4096, device='cuda', requires_grad=True)\n"
        "torch.compile(lambda x: (x @ x).sin().logsumexp(1).mean())(x).backward()\n"
        "timed = len(installed().recorder.take('', 0).works)\n"
        "used = torch.cuda.max_memory_allocated(), installed().skipped, installed().flops, timed\n"
        "dist.all_gather_object(seen := [None] * 2, (counters['aot_autograd']['autograd_cache_hit'], used))\n"
        "assert sorted(seen) == [(0, used), (1, used)], seen\n"
    )
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = users = tempfile.mkdtemp(dir=root)
    rehearse(f"--mock-gpu h100:1 --ranks 2 -- {root}/shared.py", 0, "Inductor planned")
    assert not {"fxgraph", "aotautograd"} & {*os.listdir(users)}


def case_the_folded_roots_of_scatters_and_of_objects_are_unfolded():
    Path(root, "roots.py").write_text(
        "import torch, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "rank = dist.get_rank()\n"
        "dist.scatter(torch.empty(1 << 20, device='cuda'), src=2)  # too large to have values\n"
        "dist.scatter(part := torch.zeros(()), [*torch.arange(7.0, 11)] if rank == 1 else None, src=1)\n"
        "dist.broadcast(torch.tensor(rank), src=2)  # substituted, as the summary says\n"
        "dist.broadcast_object_list(objects := [f'from {rank}'], src=3)\n"
        "assert (part, objects) == (7 + rank, ['from 3'])\n"
    )
    rehearse(f"--mock-gpu h100:4 --fold -- {root}/roots.py", 0, r"3 of 4 ran your script \(rank 0, 1, 3\)")


def case_imports_see_the_programs_arguments():
    Path(root, "datasets.py").write_text("import os, sys\nprint(sys.argv[1:], os.environ['RANK'])")
    Path(root, "train.py").write_text("import datasets")
    rehearse(f"-- {root}/train.py --steps 3", 0, r"\['--steps', '3'\] 0", r"\['--steps', '3'\] 1")


def case_pipeline_stages_are_unfolded():
    program = HERE / "pipeline_program.py"
    options = "--replicas 1 --ranks 16 --fold --trace step.json --tokens 64"
    rehearse(
        f"{options} -- {program}", 0, r"\(rank 0, 1, 2, 8, 9, 10\)", "2 steps committed", "tokens a second"
    )
    events = json.loads(Path("step.json").read_text())["traceEvents"]
    assert {event["pid"] for event in events if event["name"] == "send"} == {0, 1, 2, 8, 9, 10}


def case_a_dry_run_that_gets_sigterm_says_that_it_was_stopped():
    script = Path(root, "preempted.py")
    script.write_text(
        "import itertools, os, runpy, signal\n"
        "from torch.optim.optimizer import register_optimizer_step_post_hook\n"
        "steps = itertools.count()\n"
        "def preempt(*_):\n"
        "    if next(steps) == 3:\n"
        "        os.kill(int(os.environ['DRY_RUN_PID']), signal.SIGTERM)\n"
        "register_optimizer_step_post_hook(preempt)\n"
        f"runpy.run_path({str(EXAMPLE)!r}, run_name='__main__')\n"
    )
    for options, status in (("--replicas 1", 1), ("", 130)):
        rehearse(
            f"--fold {options} -- {script} --width 8 --length 4 --steps 100000", status,
            "NOT KNOWN whether it fits: a signal .* stopped the dry run before its end; run it again",
        )  # fmt: skip
        assert "no torch.optim.Optimizer has stepped" not in Path("output").read_text()


def case_a_model_that_is_larger_than_the_disk_is_saved():
    script = Path(root, "small_disk.py")
    script.write_text(
        "import runpy, shutil\n"
        "usage = shutil.disk_usage('.')._replace(free=1 << 27)\n"
        "shutil.disk_usage = lambda path: usage\n"
        f"runpy.run_path({str(EXAMPLE)!r}, run_name='__main__')\n"
    )
    for options in ("--ranks 1", "--ranks 64 --fold"):  # with witnesses, and with shards that are small
        rehearse(f"--replicas 1 {options} -- {script} --width 4096 --steps 1", 0, "step 1 is saved")


def case_saves_leave_the_users_checkpoints_alone():
    for options in ("--ranks 8 --fold", "--replicas 1"):
        folder = Path(tempfile.mkdtemp(dir=root), "out")
        trained = folder / "step-9/.metadata"
        trained.parent.mkdir(parents=True)
        trained.write_text("trained")
        options = f"{options} --folder job -- {HERE / 'saving_program.py'} {folder}"
        rehearse(options, 0, "substituted: dcp.save", cwd=folder.parent)
        assert sorted(folder.rglob("*")) == [trained.parent, trained] and trained.read_text() == "trained"
        assert not list(Path().glob("checkpoints*")) and (written("job", ".") / "b/config.json").exists()


def case_a_trainer_runs_folded_without_a_launcher():
    rehearse(
        f"--ranks 4 --fold -- {EXAMPLE} --width 8 --length 4 --steps 1",
        0,
        "no launcher",
        "3 of 4 ran your script",
    )


def case_planted_mistakes_are_found():
    for mistake, pattern in {
        "memory": r"failed: OutOfMemoryError: CUDA out of memory.*Rank \d, GPU \d, at \S+rehearse.py:\d+",
        "mesh": r"failed: ConfigError: .*(mesh|ranks)",
        "event": r"problem: rank \d of replica 0: race: .*rehearse.py:\d+ .* "
        r"copy_ at \S+rehearse.py:\d+ on stream",
        "timeout": r"failed: ConfigError: timeouts.round is 0.5 s, and a step needs 0.857 s",
    }.items():
        rehearse(f"--replicas 1 --fold -- {EXAMPLE} --steps 1 --mistake {mistake}", 1, pattern)


if __name__ == "__main__":
    for module in ("emulator.gpu.installation", "emulator.dry_run.launch", "fthsdp.commands.run"):
        importlib.import_module(module)  # once, for all forks
    with tempfile.TemporaryDirectory() as root:
        run_cases(globals())
