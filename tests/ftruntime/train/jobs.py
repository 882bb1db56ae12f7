"""Whole jobs under the real launcher: ``python -m tests.ftruntime.train.jobs FOLDER NAME...`` runs those of
``JOBS``.

Ranks are forked from this process, so torch is imported once. Tests judge what the jobs leave in FOLDER.
"""

import contextlib
import gc
import os
import runpy
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.optim.swa_utils import AveragedModel

from fthsdp import Trainer, replica_mesh
from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.stores.claim import is_claimed
from ftruntime.train import configure
from tests.ftruntime.forked_jobs import TIMEOUTS, Forked

from . import two_phases
from .running import ROOT
from .scripts import Both, Centred, loader, loss_of, network, two_optimizers


def launch(script, folder, **options):
    """Leaves the files ``output`` and ``status``."""

    def main():
        os.chdir(folder)
        try:
            script()
        except Exception:
            sys.excepthook(*sys.exc_info())
            sys.exit(1)

    folder.mkdir(exist_ok=True)
    options = {"replicas": 2, "tries": 2, **options}
    given = Options((__file__,), folder=folder, history=True, rest=0.0, **options)
    with (folder / "output").open("a", buffering=1) as file, contextlib.redirect_stderr(file):
        (folder / "status").write_text("0" if LaunchedJob(given, partial(Forked, main)).run() else "1")


def with_a_kill(steps, job, until=None):
    """Replica 1 dies in step 2. The other slows down until it is back, or it would finish alone."""
    for step in steps(job, until):
        yield step
        if (job.me.replica, job.me.position, job.me.life, step.number) == (1, 0, 0, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        if job.me.life:
            Path("restarted").touch()
        elif job.last_update and job.last_update.replicas == 1:
            wait_for("restarted")
            time.sleep(0.2)


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.05)


def example_script(command, killed):
    name, *sys.argv[1:] = command.split()
    sys.path.insert(0, str(ROOT / "examples"))
    if killed:
        steps = Trainer.steps
        Trainer.steps = lambda job, until=None: with_a_kill(steps, job, until)
    runpy.run_path(str(ROOT / "examples" / name), run_name="__main__")


def example(command, folder):
    folder.mkdir()
    launch(partial(example_script, command, False), folder / "undisturbed")
    launch(partial(example_script, command, True), folder / "killed")


def lora(folder):
    """The example's default model from the hub, with its tokenizer and layers, but narrow."""
    import datasets  # noqa: F401
    import peft  # noqa: F401
    from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

    name, base = "distilbert/distilgpt2", folder.with_name("base")
    torch.manual_seed(0)
    GPT2LMHeadModel(GPT2Config.from_pretrained(name, n_embd=24)).save_pretrained(base)
    AutoTokenizer.from_pretrained(name).save_pretrained(base)
    gc.freeze()
    example(f"lora.py --model {base} --steps 4 --batch 1 --length 8 --export-every 3", folder)


def huggingface(folder):
    """transformers' Trainer with a kill, and the stock one with the same batch. The worst model is "best"."""
    from tests.fthsdp.adapters.test_huggingface import TolerantTrainer, trainer_of, transformers

    def train(kind, accumulation):
        settings = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 8}
        settings |= {
            "load_best_model_at_end": True,
            "metric_for_best_model": "loss",
            "greater_is_better": True,
        }
        name = "stock" if kind is transformers.Trainer else "tolerant"
        trainer = trainer_of(kind, folder / name, gradient_accumulation_steps=accumulation, **settings)
        loss = trainer.train().training_loss
        torch.save((trainer.model.state_dict(), loss), folder / f"end-{os.getenv('FTHSDP_REPLICA', name)}.pt")

    def tolerant():
        steps = Trainer.steps
        Trainer.steps = lambda job, until=None: with_a_kill(steps, job, until)
        train(TolerantTrainer, 1)

    gc.freeze()
    launch(tolerant, folder)
    train(transformers.Trainer, 2)


def huggingface_logs(folder):
    """The rank that logs dies just before it logs step 2. Evaluations then move the logging to and fro."""
    import torch.utils.tensorboard  # noqa: F401

    from tests.fthsdp.adapters.test_huggingface import TolerantTrainer, trainer_of, transformers

    class Faults(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **more):
            if state.global_step == 2 and state.is_world_process_zero:
                os.kill(os.getpid(), signal.SIGKILL)

        def on_train_begin(self, *given, **more):
            if os.environ["FTHSDP_LIFE"] != "0":
                Path("restarted").touch()

        def on_evaluate(self, args, state, control, **more):
            with open("evaluated", "a") as file:
                print(state.global_step, file=file)
            wait_for("restarted")
            time.sleep(1)  # so that the other replica joins at a step that is being evaluated

    def script():
        settings = {"eval_strategy": "steps", "eval_steps": 3, "save_steps": 3, "max_steps": 18}
        settings |= {"logging_steps": 1, "report_to": "tensorboard"}
        trainer = trainer_of(TolerantTrainer, "out", callbacks=[Faults], **settings)
        trainer.train()
        trainer.save_state()
        trainer.create_model_card()

    gc.freeze()
    launch(script, folder)


def diloco(folder):
    """The example with a kill. Each life notes the batches of its outer steps."""

    def noted(job, until=None):
        if job.me.life:  # it has no warm-up in which to say so
            Path("restarted").touch()
        for step in with_a_kill(steps, job, until):
            batches = list(step)
            yield step
            if not step.warm_up and (job.me.replica, job.me.life, step.number) != (1, 0, 2):
                torch.save(batches, f"batches-{step.number}-{job.me.replica}{job.me.life}.pt")

    def script():
        Trainer.steps = noted
        example_script("diloco.py", False)

    steps = Trainer.steps
    launch(script, folder)


def habits_model():
    return network(nn.Tanh(), nn.BatchNorm1d(8), Centred())


def habits_rates(step):
    return [0.02 / (1 + step), 0.01]


def habits():
    """No seed, a plain model on two ranks, buffers, two optimizers, an average, unequal weights, a kill."""
    model, updates = habits_model(), []
    torch.seed()
    nn.init.normal_(model[0].weight)
    ema = AveragedModel(model)

    def updated(update):
        ema.update_parameters(model)
        updates.append(update)

    job = Trainer(
        model, Both(two_optimizers(model)), data=loader(), lr=habits_rates, state={"ema": ema},
        after_update=updated, batch="elastic", config={"lr_scaling": "none"}, audit=True,
    )  # fmt: skip
    name = f"{job.me.replica}-{job.me.position}"
    torch.save(model.state_dict(), f"begin-{name}.pt")
    for step in with_a_kill(Trainer.steps, job, 16):
        for x, y in step:
            weight = 1 + job.me.replica + 2 * job.me.position
            step.backward(loss_of(model, x, y), weight=weight)
            if not step.warm_up:  # that of a restart has the number 0 too
                torch.save((x, y, weight), f"batch-{step.number}-{name}.pt")
    torch.save((model.state_dict(), ema.state_dict(), [u._asdict() for u in updates]), f"end-{name}.pt")


def sharded():
    """FSDP2 with buffers, a sharded average and a tensor that is not sharded."""
    model = fully_shard(network(nn.BatchNorm1d(8)), mesh=replica_mesh())
    own = {"average": model[0].weight.detach().clone(), "loss": torch.zeros(())}

    def updated(update):
        own["average"].lerp_(model[0].weight.detach(), 0.5)
        own["loss"] += update.loss

    def save(file):
        whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        torch.save([whole, own["average"].full_tensor(), own["loss"]], f"{file}-{job.me.position}.pt")

    job = Trainer(
        model, two_optimizers(model), data=loader(), state={"own": own}, after_update=updated, save_every=3
    )
    save("begin")
    for step in job.steps(job.step + 3):
        for x, y in step:
            step.backward(loss_of(model, x, y))
    save("end")


def resharded(folder):
    launch(sharded, folder, replicas=1, ranks=2)
    launch(sharded, folder / "next", replicas=1, ranks=1, begin_with=folder / "checkpoints")


def small(line, until=12, save_every=0, **config):
    """``line`` ends the body. Each replica prints what it ends with."""
    model = network()
    job = Trainer(model, two_optimizers(model), data=loader(), save_every=save_every, config=config)
    for step in job.steps(until):
        for x, y in step:
            step.backward(loss_of(model, x, y))
        if not step.warm_up and line(job, step):
            break
    print(f"ends at {job.step} with {sum(param.sum().item() for param in model.parameters())!r}")


def evaluate(job, step):
    """All pause together; later one pauses until the other has trained all steps."""
    if step.number == 2 and step.due(1, all_replicas=True):
        with job.pause():
            Path(f"paused-{job.me.replica}").touch()
            wait_for(f"paused-{1 - job.me.replica}")
    if step.number == 5 and step.due(1) and not Path("evaluating").exists():
        Path("evaluating").touch()
        with job.pause():
            wait_for("last")
            time.sleep(1)
        print(f"evaluated step {job.step}")
    if step.number == 11:
        Path("last").touch()


def drift(job, step):
    if (job.me.replica, step.number) == (1, 3):
        job.trainee.model[2].bias.data += 1


def mistake(job, step):
    if step.number == 4:
        open("results/step-4", "w").close()


def refused(job, step):
    if (job.me.replica, step.number) == (0, 2):
        job.trainee.optimizers.step()


def resumed(folder):
    """``kill -9`` of the launcher, and with it of all processes, once a checkpoint is on record."""

    def kill(job, step):
        if not job.me.life and step.number > 2:
            while not any(folder.glob("checkpoints/*/*/recorded.json")):
                time.sleep(0.05)
            if job.me.replica == 0:
                os.kill(launcher, signal.SIGKILL)
            time.sleep(600)

    script = partial(small, kill, save_every=2)
    if not (child := os.fork()):
        launcher = os.getpid()
        launch(script, folder)
        os._exit(1)
    os.waitpid(child, 0)
    while any(is_claimed(lock.parent) for lock in Path(folder).rglob("lock")):  # by the forked ranks
        time.sleep(0.05)
    launch(script, folder, tries=5)


JOBS = {
    "habits": partial(launch, habits, ranks=2),
    "pause": partial(launch, partial(small, evaluate)),
    "break": partial(launch, partial(small, lambda job, step: step.number == 3), replicas=1, ranks=2),
    "drift": partial(launch, partial(small, drift)),
    "mistake": partial(launch, partial(small, mistake), tries=2),
    "refused": partial(launch, partial(small, refused, min_replicas=2), tries=5),
    "phases": partial(launch, two_phases.converted, ranks=2, tries=5),
    "resumed": resumed,
    "resharded": resharded,
    "gpt": partial(example, "gpt_ft.py --steps 16 --block 16 --width 16 --eval-every 8"),
    "resnet": partial(example, "resnet.py --epochs 2 --images 70 --batch 8 --eval-every 6 --min-replicas 2"),
    "llama": partial(
        launch, partial(example_script, "train_lm.py --steps 21 --width 32 --depth 1 --save p", True), ranks=2
    ),
    "diloco": diloco,
    "grpo": partial(example, "grpo.py"),
    "lora": lora,
    "huggingface": huggingface,
    "huggingface_logs": huggingface_logs,
}

if __name__ == "__main__":
    torch.set_num_threads(1)
    configure.DEFAULTS.update(timeouts=TIMEOUTS, stragglers="ignore")
    gc.freeze()
    for job_name in sys.argv[2:]:
        JOBS[job_name](Path(sys.argv[1]) / job_name)
