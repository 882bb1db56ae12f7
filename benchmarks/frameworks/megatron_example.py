"""Converts NVIDIA's example of Megatron-Core, and compares two replicas of two ranks with its own four ranks.

    git clone --depth 1 --branch core_v0.19.0 https://github.com/NVIDIA/Megatron-LM
    python -m benchmarks.frameworks.megatron_example Megatron-LM/examples/run_simple_mcore_train_loop.py moe

Both run on mock GPUs, and one replica is killed. The example trains nothing as it is published, because
Megatron's wrapper takes the gradients away from torch's Adam. So both runs get ``REPAIRS`` and the layout,
and only ``CONVERSION`` counts as changed for fthsdp.
"""

import argparse
import difflib
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.frameworks.crashes import FTHSDP, crash_test
from benchmarks.frameworks.exports import exported_weights
from emulator.dry_run.scratch.folder import MIRROR

# Each edit is a regular expression that matches once, and its replacement.
Edits = dict[str, str]
REPAIRS: Edits = {
    # The package has its helpers compiled.
    r"    if torch.distributed.is_available.*?\n\n": "",
    r"from torch.optim import Adam": (
        "from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer"
    ),
    r"optim: Adam = .*?\n": (
        "settings = OptimizerConfig(lr=0.01, use_distributed_optimizer=True, bf16=config.bf16)\n"
        "    optim = get_megatron_optimizer(settings, [gpt_model])\n"
    ),
    r"use_distributed_optimizer=False": "use_distributed_optimizer=True",
    r"grad_reduce_in_fp32=False": "grad_reduce_in_fp32=True",
    r"( +)optim.zero_grad\(\)\n": r"\g<0>\1gpt_model.zero_grad_buffer()\n",
    # Each data-parallel rank reads its own batches, and both runs train the same numbers.
    r"iter\(train_dataloader\)": (
        "islice(train_dataloader, parallel_state.get_data_parallel_rank(), None, "
        "parallel_state.get_data_parallel_world_size())"
    ),
    r"from pathlib": r"from itertools import islice\n\g<0>",
    r", shuffle=True": "",
    r"( +)model_parallel_cuda_manual_seed\(123\)": r"\1torch.manual_seed(123)\n\g<0>",
    r"num_layers=2,": r"\g<0> hidden_dropout=0.0, attention_dropout=0.0,",
    r"range\(5\)": "range(12)",
    # This only saves time.
    r"\ndef initialize_distributed": (
        "from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset\n"
        r"MockGPTLowLevelDataset.size = 100\n\g<0>"
    ),
}
LAYOUTS: dict[str, Edits] = {
    "tp": {},
    "pp": {
        r"size=2, pipeline_model_parallel_size=1": "size=1, pipeline_model_parallel_size=2",
        r"hidden_size=12,": r"\g<0> pipeline_model_parallel_size=2,",
        r"vocab_size=100,": (
            r"\g<0> pre_process=parallel_state.is_pipeline_first_stage(), "
            "post_process=parallel_state.is_pipeline_last_stage(),"
        ),
    },
    "moe": {
        r"tensor_model_parallel_size=2": "tensor_model_parallel_size=1",
        r"tensor_model_parallel_size, pipeline_model_parallel_size\n": "expert_model_parallel_size=2\n",
        r"hidden_size=12,": (
            r"\g<0> num_moe_experts=4, expert_model_parallel_size=2, moe_token_dispatcher_type='alltoall', "
            "moe_router_score_function='sigmoid', moe_router_enable_expert_bias=True, "
            "moe_router_load_balancing_type='seq_aux_loss', moe_aux_loss_coeff=0.01, add_bias_linear=False, "
            "bf16=True, params_dtype=torch.bfloat16,"
        ),
        r"get_gpt_layer_local_spec\(\)": "get_gpt_layer_local_spec(num_experts=4)",
        r"module=gpt_model,": "module=Float16Module(config, gpt_model),",
        r"\n_SEQUENCE_LENGTH: ": r"from megatron.core.transformer.module import Float16Module\n\g<0>",
    },
}
CONVERSION: Edits = {
    r"from megatron.core import parallel_state": r"from fthsdp.megatron import MegatronJob\n\g<0>",
    r"islice\(train_dataloader.*?\n": "train_dataloader\n",
    r"    forward_backward_func: .*?\n\n": (
        "    job = MegatronJob(gpt_model, optim, train_iterator, save_every=3)\n\n"
    ),
    r"for iteration in range\(12\):.*?optim.step\(\)\n": (
        "for step in job.steps(until=12):\n"
        "        losses_reduced = job.forward_backward(step, forward_step_func, "
        "seq_length=_SEQUENCE_LENGTH)\n"
    ),
    r"\{iteration\}": "{step.number}",
    r"    # Saving the model": r"    if not job.in_main_replica:\n        raise SystemExit\n\g<0>",
}
SAVE_INITIAL: Edits = {
    r"    # Running the model": (
        r"    os.makedirs('initial', exist_ok=True)\n"
        r"    save_distributed_checkpoint('initial', gpt_model)\n\g<0>"
    )
}
KILL = {"schema": 1, "faults": [{"kind": "crash", "rank": [1, 1], "step": 3, "phase": "ftar"}]}


def edited(text: str, edits: Edits) -> str:
    for pattern, replacement in edits.items():
        text, count = re.subn(pattern, replacement, text, flags=re.DOTALL)
        assert count == 1, f"{pattern} matches {count} times: is this the example of core_v0.19.0?"
    return text


def changed_lines(before: str, after: str) -> str:
    lines = [line for line in difflib.ndiff(before.splitlines(), after.splitlines()) if line[1:].strip()]
    removed, added = (sum(line.startswith(sign) for line in lines) for sign in "-+")
    return f"{removed} lines removed and {added} added"


def run(folder: Path, script: str, *options: str) -> Path:
    """Run ``script`` on mock GPUs in ``folder``, unless that is done, and return where its files are."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "train.py").write_text(script)
    files = Path(folder, "result", MIRROR, *folder.parts[1:])
    if not (files / "ckpt" / ".metadata").exists():
        command = [*FTHSDP, "run", "--eager", "--folder=result", *options, "--", "train.py"]
        subprocess.run(command, cwd=folder, check=True)
    return files


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("example", type=Path)
    parser.add_argument("layout", choices=LAYOUTS)
    parser.add_argument("--crashtest", action="store_true")
    parser.add_argument("--folder", type=Path, help="keep the runs here, and skip those that are there")
    given = parser.parse_args()
    stock = edited(edited(given.example.read_text(), REPAIRS), LAYOUTS[given.layout])
    tolerant = edited(stock, CONVERSION)
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.folder or Path(temporary)).resolve()
        base = run(folder / "stock", edited(stock, SAVE_INITIAL), "--mock-gpu=h100:4")
        (folder / "kill.json").write_text(json.dumps(KILL))
        options = "--mock-gpu=h100:2", "--replicas=2", "--faults=../kill.json"
        killed = run(folder / "tolerant", tolerant, *options)
        expected = exported_weights(base / "ckpt")
        moved = expected - exported_weights(base / "initial")
        difference = exported_weights(killed / "ckpt") - expected
        error = float(difference.norm() / moved.norm())
        print(f"{given.layout}: {changed_lines(stock, tolerant)}; error {error:.1e}", flush=True)
        print(f"a weight differs by {difference.abs().max():.1e} at most", flush=True)
        if given.crashtest:
            (folder / "crashed").mkdir(exist_ok=True)
            (folder / "crashed" / "train.py").write_text(tolerant)
            crash_test(folder / "crashed", ["train.py"], mock_gpu=True)
    return int(not error < 1e-3)


if __name__ == "__main__":
    sys.exit(main())
