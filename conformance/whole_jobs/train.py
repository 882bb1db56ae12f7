"""The training script of a recipe, written as the manual tells a user to.

fthsdp launch ... -- -m campaign.train RECIPE
"""

import os
import sys
import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

import msgspec
import torch
from torch import Tensor, nn
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import parallel

from ftruntime.checkpoints.catalogue import recorded
from ftruntime.train import Job, Trainer, job_size, local_device, replica_mesh

from . import parts
from .data import change_with_epoch, data_arguments
from .draws import Draws, draw
from .recipe import BATCH, EXPORTED, SHARDS, STREAMS, Recipe, present_submission
from .shared import SharedValues
from .sizes import lower_thresholds
from .state import ScriptState

EVALUATION_S: Final = 0.3
SWAP_STEPS: Final = (17, 36, 40)  # under ``faults.py``: in a recovery, at a notice, and during a save
TIMEOUTS: Final = {"linger": 15.0}  # for a replica that was refused, and so never gets the last state
MESHES: Final = {
    "tp": {"tp": 2},
    "pp": {"pp": 2},
    "shrink_tp": {"tp": -1},
    "hsdp": {"dp_replicate": 2, "dp_shard": 2},
    "fsdp_tp": {"dp": 2, "tp": 2},
}


def _seed(submission: int, life: int) -> int:
    """Return another seed for each start, except where a job that has saved no step rightly begins anew."""
    checkpoints = os.environ.get("FTHSDP_CHECKPOINTS")
    if submission and checkpoints and not recorded(Path(checkpoints)):
        return 0
    return 100 * submission + life


class Script:
    """One rank's model, laid out as the recipe says, and the ``arguments`` of its Trainer."""

    def __init__(self, recipe: Recipe, submission: int) -> None:
        self._recipe = recipe
        life = int(os.environ.get("FTHSDP_LIFE", "0"))
        self._model: Any = parts.build_model(recipe, _seed(submission, life) if recipe.has("unseeded") else 0)
        self._device = torch.device("cpu")
        if recipe.cluster == "gpu":
            self._device = local_device()
            self._model.to(self._device, parts.weight_type(recipe))
        self._pipeline: Any = None
        self._job: Any = None
        self._shared = SharedValues(recipe.replicas)
        self._mesh = self._lay_out()
        self._optimization = parts.Optimization(recipe, self._model, self._rate(submission))
        self._state = ScriptState(recipe, self._model, self._optimization)
        # The plain loop cannot know these. A run with faults must have those of the baseline run.
        self._draws = {"latest": torch.zeros(4)}
        self._drawn = Draws()
        self.arguments = self._arguments(submission)

    def _rate(self, submission: int) -> float:
        return parts.base_rate(self._recipe, submission)

    def _arguments(self, submission: int) -> dict[str, Any]:
        recipe, optimization, state = self._recipe, self._optimization, self._state
        changed = recipe.has("new_settings") and submission > 0
        timeouts = TIMEOUTS | ({"store": 2.5} if changed else {})
        objects = state.objects | ({"draws": self._draws} if recipe.has("metrics") else {})
        objects |= {"shared": self._shared.arrived} if recipe.has("shares") else {}
        has_hook = state.has_after_hook or recipe.has("metrics", "shares", "early_stop")
        metrics = ("power", "target", "draw", "drawn") * recipe.has("metrics")
        cannot_seek = recipe.has(*SHARDS) and not recipe.has("bookmarked")
        is_default = recipe.batch == "constant" and not (cannot_seek or recipe.has("own_gradients"))
        return data_arguments(recipe, submission) | {
            "optimizer": optimization.optimizers if recipe.optimizer == "two" else optimization.optimizers[0],
            "batch": None if is_default else recipe.batch,
            "lr": optimization.rates if optimization.has_function else None,
            "scheduler": optimization.schedulers or None,
            "max_norm": recipe.max_norm,
            "state": objects,
            "values_bytes": 1 << 17 if recipe.has("values_bytes") else 0,
            "buffers": parts.BUFFER_RULES if recipe.has("buffers") else None,
            "before_update": state.before_update if state.has_before_hook else None,
            "after_update": self._after_update if has_hook else None,
            "save_every": 2 if changed else recipe.save_every,
            "mesh": self._mesh,
            "config": {**recipe.config, "timeouts": timeouts | recipe.config.get("timeouts", {})},
            "warm_up": not recipe.has("cold"),
            "offload": recipe.offload,
            "audit": recipe.audit,
            "metrics": metrics + tuple(self._shared.arrived) * recipe.has("shares"),
            "losses": {"head": self._model.head, "all": self._model} if recipe.has("losses") else None,
            "scaler": parts.scaler(recipe, self._device.type),
            "may_reset": ["self._drawn"] * recipe.has("metrics"),
        }

    def _make_job(self) -> Any:
        recipe, arguments = self._recipe, self.arguments
        if recipe.data in ("loader", "shuffled") and recipe.layout == "single":
            size = job_size(arguments["data"], accumulation=arguments["accumulation"])
            assert size.global_batch == recipe.replicas * arguments["accumulation"] * BATCH, size
        if not recipe.has("own_gradients"):
            return Trainer(self._model, **arguments)
        lacking = ("epochs", "max_damaged", "buffers", "mesh", "offload", "losses", "scaler", "may_reset")
        own = {name: value for name, value in arguments.items() if name not in lacking}
        return Job(dict(self._model.named_parameters()), **own)

    def _lay_out(self) -> Any:
        layout = self._recipe.layout
        if layout == "single":
            return None
        mesh = replica_mesh(**MESHES.get(layout, {}))
        if layout.endswith("tp"):
            plan = {"up": parallel.ColwiseParallel(), "down": parallel.RowwiseParallel()}
            parallel.parallelize_module(self._model, mesh["tp"], plan)
        if layout in ("fsdp", "shrink", "hsdp", "fsdp_tp"):
            for module in (self._model.up, self._model):
                fully_shard(module, mesh=mesh["dp"] if layout == "fsdp_tp" else mesh)
        elif layout == "pp":
            rank = mesh.get_local_rank()
            self._model = self._model[3:] if rank else self._model[:3]
            stage = pipelining.PipelineStage(
                self._model, rank, 2, torch.device("cpu"), group=mesh.get_group()
            )
            self._pipeline = pipelining.ScheduleGPipe(stage, 1, parts.summed_loss, scale_grads=False)
        return mesh

    def _after_update(self, update: Any) -> None:
        if self._state.has_after_hook:
            self._state.after_update(update)
        if self._recipe.has("metrics"):
            logged = (update.metrics.get(name, 0.0) for name in ("draw", "drawn"))
            self._drawn.note(numbers := draw(self._device), f"update {update.step}", update.step)
            self._draws["latest"].copy_(torch.tensor([sum(numbers), *logged, update.damaged]))
        self._shared.receive(update)
        if self._recipe.has("early_stop") and update.step == self._recipe.steps - 3:
            self._job.stop()

    def train(self) -> None:
        """Run the loop to its end."""
        recipe = self._recipe
        job = self._job = self._make_job()
        early = []
        for step in job.steps(until=None if recipe.epochs else recipe.steps):
            if recipe.has("break") and step.number >= recipe.steps - 3:
                break
            if recipe.has("brief_swap") and step.number in SWAP_STEPS and step.first_attempt:
                self._evaluate_with_average()
            if recipe.has("reweighted"):
                change_with_epoch(self.arguments["data"], step.epoch)
            if recipe.has("shares"):
                self._shared.send(job, step)
            if step.number and not step.warm_up:
                assert job.last_update.step == step.number, f"job.last_update is {job.last_update}"
            self._compute(step)
            gradients = job._body.gradients
            if getattr(gradients, "overlap", None) and gradients.step.buckets.work.withdraw:
                early.append(len(gradients.step.overlap.early))
        overlaps = any(early) or recipe.has("source", "bytes", "losses", "unused", "small")
        assert overlaps or len(early) < recipe.steps // 2, "no bucket has started early"
        if job.is_main:
            print(EXPORTED, flush=True)

    def _compute(self, step: Any) -> None:
        recipe = self._recipe
        if recipe.has("own_gradients"):
            self._submit_gradients(step)
        else:
            are_bytes = recipe.has("source", "bytes")
            for batch in step.batches(of=BATCH) if recipe.has("source") else step:
                with self._numerics():
                    self._train_on(step, *(self._decoded(batch) if are_bytes else batch))

    def _decoded(self, samples: list[bytes]) -> tuple[Tensor, ...]:
        return torch.tensor([list(sample) for sample in samples]).to(self._device).chunk(2, 1)

    def _numerics(self) -> AbstractContextManager[Any]:
        return torch.autocast("cpu", torch.bfloat16, enabled=self._recipe.has("bfloat16"))

    def _logits(self, step: Any, inputs: Tensor) -> Any:
        return self._model(inputs)

    def _submit_gradients(self, step: Any) -> None:
        """Compute a step's gradients without the Trainer, as a framework does."""
        self._model.zero_grad()
        for inputs, targets in step:
            with self._numerics():
                loss = parts.summed_loss(self._model(inputs), targets)
                torch.autograd.backward(loss)
            step.record(loss.detach(), weight=parts.weight_of(targets))
        step.submit({name: param.grad for name, param in self._model.named_parameters()})

    def _train_on(self, step: Any, inputs: Tensor, targets: Tensor, drawn: Tensor | None = None) -> None:
        recipe = self._recipe
        if self._pipeline is not None:
            sums: list[Tensor] = []
            first = self._job.layout.stage == 0
            self._pipeline.step(*([inputs] if first else []), target=targets, losses=sums)
            step.record(sum(sums), weight=0 if first else parts.weight_of(targets))
            return
        logits = self._logits(step, inputs)
        losses = parts.losses(recipe, 0 if step.warm_up else step.number, logits, targets)
        # A second pass changes gradients whose all-reduce has begun, so the Trainer must withdraw them.
        passes = 2 if recipe.has("second_pass") and step.number % 4 == 3 else 1
        for count, (name, (loss, weight)) in enumerate([*losses.items()] * passes, 1):
            keeps = count < passes * len(losses)
            step.backward(loss, weight=weight / passes, name=name or None, retain_graph=keeps)
        if recipe.has("metrics"):
            numbers = draw(self._device)
            if step.batch_samples and not step.warm_up:
                self._note_draws(step.number, inputs.tolist(), numbers, drawn)
            mean = 0.0 if drawn is None else drawn.float().mean()
            step.log(**parts.metrics(logits, targets), draw=sum(numbers), drawn=mean)

    def _note_draws(self, step: int, rows: list[Any], numbers: list[float], of_rows: Tensor | None) -> None:
        self._drawn.note(numbers, f"the microbatch {rows}", step)
        # The shards of a stream may rightly draw alike.
        if of_rows is not None and not self._recipe.has(*SHARDS, *STREAMS, "drawn"):
            for row, own in zip(rows, of_rows.tolist(), strict=True):
                self._drawn.note(own, f"the sample {row}", step)

    def _evaluate_with_average(self, seconds: float = EVALUATION_S) -> None:
        """Swap the averaged weights in and out, as diffusion scripts do."""
        params: list[nn.Parameter | Tensor] = self._optimization.params
        with self._job.pause():
            stored = [param.detach().clone() for param in params]
            for param, average in zip(params, self._state.average.values(), strict=True):
                param.data.copy_(average)
            with torch.no_grad():  # the Trainer must undo both the change of buffers and the mode
                self._model(torch.randint(parts.VOCABULARY, (BATCH, parts.LENGTH)).to(self._device))
            self._model.eval()
            time.sleep(seconds)
            for param, own in zip(params, stored, strict=True):
                param.data.copy_(own)


def main(script: type[Script] = Script) -> None:
    recipe = msgspec.json.decode(sys.argv[1], type=Recipe)
    if not recipe.has("small"):
        lower_thresholds()
    if recipe.sums != "ring":
        os.environ["FTHSDP_SUMS"] = recipe.sums.partition("_")[0]
    if recipe.has("reads"):
        os.environ["FTHSDP_FTAR_READS"] = "1"
    submission = present_submission()
    script(recipe.at(submission), submission).train()


if __name__ == "__main__":
    main()
