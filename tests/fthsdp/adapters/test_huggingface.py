"""The adapter for transformers' Trainer trains, reports and saves what the Trainer itself does."""

import contextlib
import copy
import errno
import shutil
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import peft
import pytest
import torch
import transformers
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Job
from fthsdp.adapters import evaluations
from fthsdp.adapters.huggingface_checks import check_release
from fthsdp.huggingface import fault_tolerant
from tests.ftruntime.train.alone import await_storage

pytestmark = pytest.mark.slow
TolerantTrainer = fault_tolerant(transformers.Trainer)


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **sizes))


def rows(count=24):
    """Rows with different numbers of labels, of which two that make a microbatch have none."""
    tokens = torch.randint(32, (count, 8), generator=torch.Generator().manual_seed(1))
    hidden = [8 if index in (2, 3) else index % 5 for index in range(count)]
    labels = [row.masked_fill(torch.arange(8) < n, -100) for row, n in zip(tokens, hidden, strict=True)]
    return [{"input_ids": row, "labels": label} for row, label in zip(tokens, labels, strict=True)]


def trainer_of(kind, folder, model=None, callbacks=None, **given):
    arguments = {
        "use_cpu": True,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "train_sampling_strategy": "sequential",
        "learning_rate": 0.01,
        "num_train_epochs": 2,
        "logging_steps": 2,
        "disable_tqdm": True,
        "report_to": [],
    }
    args = transformers.TrainingArguments(str(folder), **(arguments | given))
    return kind(model or llama(), args, train_dataset=rows(), eval_dataset=rows(4), callbacks=callbacks)


class Events(transformers.TrainerCallback):
    def __init__(self):
        self.seen = []

    def __getattribute__(self, name):
        if not name.startswith("on_") or name in ("on_epoch_begin", "on_epoch_end", "on_log"):
            return super().__getattribute__(name)
        return lambda args, state, control, **more: self.seen.append((name, state.global_step))


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)


def assert_equal_weights(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=2e-5)


def test_weights_logs_callbacks_and_checkpoints_equal_those_of_the_stock_trainer(tmp_path):
    runs = []
    for name, kind in (("stock", transformers.Trainer), ("tolerant", TolerantTrainer)):
        events = Events()
        settings = {"eval_strategy": "steps", "eval_steps": 5, "save_strategy": "epoch", "warmup_steps": 2}
        trainer = trainer_of(kind, tmp_path / name, callbacks=[events], **settings)
        runs.append((trainer, trainer.train(), sorted(events.seen)))
    (stock, expected, stock_events), (tolerant, result, events) = runs
    assert_equal_weights(tolerant.model, stock.model)
    assert events == stock_events
    assert tolerant.state.total_flos == pytest.approx(stock.state.total_flos) != 0
    assert (result.global_step, result.training_loss) == pytest.approx(expected[:2], rel=1e-5)
    for key in ("loss", "grad_norm", "learning_rate", "eval_loss"):
        curves = [
            {
                (entry["step"], round(entry["epoch"], 6)): entry[key]
                for entry in run.state.log_history
                if key in entry
            }
            for run in (tolerant, stock)
        ]
        assert curves[0] and curves[0] == pytest.approx(curves[1], rel=1e-4), key
    load = transformers.LlamaForCausalLM.from_pretrained
    for step in (6, 12):
        assert_equal_weights(
            *(load(tmp_path / name / f"checkpoint-{step}") for name in ("stock", "tolerant"))
        )


class CountsTokens(transformers.Trainer):
    """Counts as TRL's trainers do."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._total_train_tokens, self._metrics = 0, {"train": {}}

    def compute_loss(self, model, inputs, *args, **kwargs):
        self._total_train_tokens += inputs["input_ids"].numel()
        self._metrics["train"]["num_tokens"] = [self._total_train_tokens]
        return super().compute_loss(model, inputs, *args, **kwargs)

    def log(self, logs, *args):
        super().log(logs | {name: last for name, (last,) in self._metrics["train"].items()}, *args)


def test_the_counts_of_tokens_and_flos_cover_a_resumed_job_and_leave_out_warm_ups(tmp_path):
    stock = trainer_of(CountsTokens, tmp_path / "stock", save_steps=4)
    stock.train()
    trainer_of(fault_tolerant(CountsTokens), tmp_path / "job", save_steps=4).train()
    await_storage()
    shutil.rmtree(tmp_path / "job/checkpoint-12")
    resumed = trainer_of(fault_tolerant(CountsTokens), tmp_path / "job", save_steps=4)
    resumed.train(resume_from_checkpoint=True)
    counts = [[entry["num_tokens"] for entry in one.state.log_history] for one in (resumed, stock)]
    assert counts[0] == counts[1] and resumed.state.total_flos == pytest.approx(stock.state.total_flos)


class OwnStep(transformers.Trainer):
    def training_step(self, model, inputs, num_items_in_batch=None):
        loss = model(inputs["input_ids"], labels=inputs["input_ids"]).loss
        self.accelerator.backward(loss / self.args.gradient_accumulation_steps)
        return loss.detach()

    def _get_num_items_in_batch(self, *unused):
        return None


class OwnBatches(transformers.Trainer):
    def get_train_dataloader(self):
        batches = [range(start, start + 6) for start in range(0, 24, 6)]
        loader = DataLoader(self.train_dataset, batch_sampler=batches, collate_fn=self.data_collator)
        return self.accelerator.prepare(loader)


class OwnMean(transformers.Trainer):
    """Ignores the number of labels, so that the stock Trainer adds its means up."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return model(inputs["input_ids"], labels=inputs["input_ids"]).loss


class Uncounted(OwnMean):
    def get_batch_samples(self, *given):
        return super().get_batch_samples(*given)[0], None


# Two epochs of five microbatches, the last of which is short and has a step of its own.
UNEVEN = {"per_device_train_batch_size": 5, "train_sampling_strategy": "random"}


class PreparesModel(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **more):
        model.lm_head.weight.requires_grad_(False).mul_(2)


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (OwnStep, UNEVEN),
        (OwnMean, UNEVEN | {"learning_rate": 0.1}),
        (Uncounted, UNEVEN | {"gradient_accumulation_steps": 3}),
        (transformers.Trainer, UNEVEN | {"num_train_epochs": 2.5, "data_seed": 7}),
        (OwnBatches, {"gradient_accumulation_steps": 3}),
        (transformers.Trainer, {"max_steps": 2, "callbacks": [PreparesModel]}),
        (transformers.Trainer, {"max_steps": 3, "optim": "adafactor", "learning_rate": 0.001}),
        (transformers.Trainer, {"per_device_train_batch_size": 7, "dataloader_drop_last": True}),
    ],
    ids=[
        "own step",
        "own mean",
        "uncounted",
        "epochs",
        "batch sampler",
        "callback",
        "adafactor",
        "drop_last",
    ],
)
def test_a_customised_trainer_trains_as_the_stock_one(tmp_path, kind, given):
    given = {"optim": "sgd", "learning_rate": 0.3, "max_grad_norm": 0, "save_strategy": "no"} | given
    stock, tolerant = (trainer_of(one, tmp_path, **given) for one in (kind, fault_tolerant(kind)))
    assert tolerant.train().global_step == stock.train().global_step
    assert_equal_weights(tolerant.model, stock.model)


def test_the_evaluation_of_one_replica_is_announced_for_an_ordinary_loss(tmp_path, monkeypatch, capsys):
    size = SimpleNamespace(replicas=2, data_ranks=2)
    monkeypatch.setattr("fthsdp.adapters.huggingface_loss.job_size", lambda: size)
    trainer_of(TolerantTrainer, tmp_path, max_steps=1, save_strategy="no").train()
    assert capsys.readouterr().err.count("eval_loss is that of one replica's processes; stock weighs") == 1


def test_lora_trains_as_with_the_stock_trainer_and_its_export_loads(tmp_path):
    model = peft.get_peft_model(llama(), peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
    stock = trainer_of(transformers.Trainer, tmp_path / "stock", copy.deepcopy(model), max_steps=3)
    tolerant = trainer_of(TolerantTrainer, tmp_path / "tolerant", model, max_steps=3)
    stock.train()
    tolerant.train()
    tolerant.save_model(tmp_path / "final")
    assert_equal_weights(peft.PeftModel.from_pretrained(llama(), tmp_path / "final"), stock.model)


def test_early_stopping_ends_the_job_and_the_best_model_is_loaded_but_no_phase_may_follow(
    tmp_path, monkeypatch
):
    next_phases = []
    monkeypatch.setattr(
        "ftruntime.train.modes.Alone.lead_on", lambda mode, next_phase: next_phases.append(next_phase)
    )
    stopping = transformers.EarlyStoppingCallback(early_stopping_patience=2)
    settings = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
    worst = {"metric_for_best_model": "loss", "greater_is_better": True, "max_steps": 100}
    trainer = trainer_of(TolerantTrainer, tmp_path, callbacks=[stopping], **settings, **worst)
    assert trainer.train().global_step == 7, "one step after the third evaluation"
    assert_equal_weights(trainer.model, type(trainer.model).from_pretrained(tmp_path / "checkpoint-2"))
    with pytest.raises(ConfigError, match="a second Trainer follows load_best_model_at_end"):
        next_phases[-1]()


@pytest.mark.parametrize(("greater_is_better", "best"), [(True, 2), (False, 4)])
def test_another_replica_than_the_main_one_also_ends_with_the_best_model_and_writes_nothing(
    tmp_path, monkeypatch, greater_is_better, best
):
    monkeypatch.setattr(Job, "in_main_replica", False)
    settings = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
    settings |= {"greater_is_better": greater_is_better, "metric_for_best_model": "loss", "max_steps": 4}
    trainer = trainer_of(TolerantTrainer, tmp_path, save_total_limit=1, **settings)
    trainer.train()
    losses = {
        entry["step"]: entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry
    }
    assert losses[2] > losses[4] and trainer.evaluate()["eval_loss"] == losses[best]
    assert [folder.name for folder in tmp_path.glob("checkpoint-*")] == ["checkpoint-2"]


def test_a_job_that_saves_the_best_model_has_a_checkpoint_for_each_evaluation(tmp_path):
    settings = {"save_strategy": "best", "metric_for_best_model": "loss", "eval_strategy": "steps"}
    trainer = trainer_of(TolerantTrainer, tmp_path, eval_steps=3, max_steps=1, **settings)
    trainer.train()
    assert trainer.job.config.checkpoint_every == 3


def test_the_next_replica_to_evaluate_gets_the_results_from_before_its_step(tmp_path):
    def replica(step, best=None, counter=0):
        stopping = transformers.EarlyStoppingCallback()
        stopping.early_stopping_patience_counter = counter
        return SimpleNamespace(
            args=SimpleNamespace(output_dir=tmp_path, greater_is_better=False),
            job=SimpleNamespace(key="a"),
            state=transformers.TrainerState(global_step=step, best_metric=best),
            callback_handler=SimpleNamespace(callbacks=[stopping]),
        )

    # Step 10 was evaluated while another replica was still evaluating step 4.
    evaluations.folder_of(replica(0)).mkdir(parents=True)
    written = (replica(2, 0.9), replica(4, 0.5), replica(10, 0.7, counter=3), replica(12, 0.1))
    for one, earlier in zip(written, (0, 1, 1, 3), strict=True):
        evaluations.write_evaluation(one, earlier)
    (tmp_path / "evaluations/a/2.json").write_text("not read, since step 4 covers it")
    reader = replica(12)
    assert evaluations.read_evaluations(reader) == 3
    assert reader.state.best_metric == 0.5
    assert reader.callback_handler.callbacks[0].early_stopping_patience_counter == 3


@pytest.mark.parametrize(
    "given",
    [
        {"auto_find_batch_size": True},
        {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "epoch"},
        {"optim": "lomo"},
        {"train_sampling_strategy": "batch_rebalance"},
        {"include_num_input_tokens_seen": "all"},
    ],
    ids=lambda given: next(iter(given)),
)
def test_an_argument_that_cannot_work_is_refused_by_name(tmp_path, given):
    with pytest.raises(ConfigError, match=f"^{next(iter(given))} "):
        trainer_of(TolerantTrainer, tmp_path, **given).train()


def test_a_schedule_that_float16_holds_back_is_checked_like_any_other(tmp_path, monkeypatch):
    monkeypatch.setattr(TolerantTrainer, "_holds_schedule", True)
    trainer = trainer_of(TolerantTrainer, tmp_path)
    trainer.lr_scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(trainer.create_optimizer())
    with pytest.raises(ConfigError, match=r"^ReduceLROnPlateau cannot be used"):
        trainer.train()
    by_loss = type("ByLoss", (torch.optim.lr_scheduler.ReduceLROnPlateau,), {"step": lambda self, loss: None})
    trainer = trainer_of(TolerantTrainer, tmp_path)
    trainer.lr_scheduler = by_loss(trainer.create_optimizer())
    with pytest.raises(ConfigError, match=r"^ByLoss cannot be used"):
        trainer.train()
    monkeypatch.setattr(TolerantTrainer, "job_options", {"lr": float})
    with pytest.raises(ConfigError, match=r"^both lr= "):
        trainer_of(TolerantTrainer, tmp_path).train()


def test_a_checkpoint_that_cannot_continue_the_training_is_refused(tmp_path):
    trainer_of(transformers.Trainer, tmp_path / "stock", max_steps=1, save_only_model=True).train()
    for folder, given in (("stock", True), ("own", "stock/checkpoint-1"), ("own", "absent/checkpoint-1")):
        with pytest.raises(ConfigError, match=r"^resume_from_checkpoint is .*checkpoint-1, which lacks"):
            trainer_of(TolerantTrainer, tmp_path / folder).train(resume_from_checkpoint=given)
    first, second = (trainer_of(TolerantTrainer, tmp_path / "own", max_steps=1) for _ in range(2))
    first.train(resume_from_checkpoint=True)
    second.train("own/checkpoint-1")
    assert_equal_weights(second.model, first.model)


def test_a_release_that_lacks_a_method_is_refused_with_its_name():
    renamed = type("Trainer", (transformers.Trainer,), {"_run_epoch": lambda self: None})
    with pytest.raises(ConfigError, match=r"^transformers \S+ lacks get_batch_samples in"):
        check_release(renamed)


def test_the_remedy_for_a_callback_that_changes_weights_names_a_callback(tmp_path):
    class Shrinks(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, model, **more):
            model.lm_head.weight.detach().mul_(0.5)

    with pytest.raises(ConfigError, match=r"do that in a callback's on_step_end, or in on_train_begin$"):
        trainer_of(TolerantTrainer, tmp_path, callbacks=[Shrinks]).train()


@pytest.mark.parametrize("name", ["_run_epoch", "_clip_grad_norm"])
def test_a_subclass_that_overrides_a_part_of_the_stock_loop_is_refused(name):
    with pytest.raises(ConfigError, match=f"^Mine overrides {name},"):
        fault_tolerant(type("Mine", (transformers.Trainer,), {name: print}))


def test_a_trainer_that_keeps_generated_samples_between_steps_is_refused(tmp_path):
    """TRL's DistillationTrainer does, and has no num_generations."""
    kind = type("Distiller", (transformers.Trainer,), {"_buffered_inputs": None})
    with pytest.raises(ConfigError, match=r"^Distiller "):
        trainer_of(fault_tolerant(kind), tmp_path).train()


def test_a_callback_that_ends_an_epoch_early_is_refused(tmp_path):
    class Skips(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **more):
            control.should_epoch_stop = True

    with pytest.raises(ConfigError, match="sets should_epoch_stop"):
        trainer_of(TolerantTrainer, tmp_path, callbacks=[Skips]).train()


class Steps(transformers.TrainerCallback):
    """Lists the steps that are trained, and ends the script with Ctrl-C after the step ``last``."""

    def __init__(self, last=0):
        self.last = last
        self.seen = []

    def on_step_end(self, args, state, control, **more):
        self.seen.append(state.global_step)

    def on_step_begin(self, args, state, control, **more):
        if self.last and state.global_step == self.last:
            raise KeyboardInterrupt


def steps_of(resume=None, last=0, folder="out", **given):
    steps = Steps(last)
    trainer = trainer_of(TolerantTrainer, folder, callbacks=[steps], **{"save_steps": 2} | given)
    with contextlib.suppress(KeyboardInterrupt):
        trainer.train(resume_from_checkpoint=resume)
    await_storage()
    return steps.seen, trainer.model.state_dict()


@pytest.mark.parametrize(
    ("last", "resume", "first"),
    [(5, True, 6), (5, "out/checkpoint-4", 6), (5, "out/checkpoint-2", 3), (1, True, 2), (5, None, 1)],
)
def test_without_a_launcher_resume_from_checkpoint_continues_exactly(last, resume, first):
    _, whole = steps_of(folder="whole", max_steps=8)
    steps_of(last=last, max_steps=8)
    seen, weights = steps_of(resume, max_steps=8)
    assert seen == list(range(first, 9))
    torch.testing.assert_close(weights, whole, rtol=0, atol=0)


def test_without_a_launcher_a_checkpoint_of_another_output_dir_begins_a_branch():
    _, whole = steps_of(max_steps=8)
    seen, weights = steps_of("out/checkpoint-4/", folder="branch", max_steps=8)
    assert seen == [5, 6, 7, 8] and steps_of("out/checkpoint-4", max_steps=8)[0] == seen
    torch.testing.assert_close(weights, whole, rtol=0, atol=0)


def test_without_a_launcher_deleting_checkpoints_rolls_back_to_the_last_that_is_kept():
    steps_of(max_steps=8)
    shutil.rmtree("out/checkpoint-8")
    assert steps_of(True, max_steps=8)[0] == [7, 8]
    assert steps_of("out/checkpoint-2", max_steps=8)[0] == [3, 4, 5, 6, 7, 8]


def test_a_moved_output_dir_is_enough_to_resume_even_if_its_last_checkpoint_is_cut_short(tmp_path):
    _, whole = steps_of(folder="whole", max_steps=8)
    steps_of(last=5, max_steps=8)
    (tmp_path / "out/checkpoint-6").mkdir()
    shutil.move("out", "moved")
    seen, weights = steps_of(True, folder="moved", max_steps=8)
    assert seen == [6, 7, 8] and not list(tmp_path.glob("checkpoints-*"))
    torch.testing.assert_close(weights, whole, rtol=0, atol=0)


@pytest.mark.parametrize("step", [2, 8, 12])
def test_a_job_resumes_from_a_checkpoint_of_the_stock_trainer_and_then_from_its_own(step):
    given = {"train_sampling_strategy": "random", "gradient_accumulation_steps": 5, "max_steps": 12}
    stock = trainer_of(transformers.Trainer, "stock", save_steps=2, **given)
    stock.train()
    seen, _ = steps_of(f"stock/checkpoint-{step}", last=11, **given)
    more, weights = steps_of(True, **given)
    assert seen + more == list(range(step + 1, 13))
    torch.testing.assert_close(weights, stock.model.state_dict(), rtol=0, atol=2e-5)


def test_a_second_experiment_in_one_output_dir_has_its_own_best_metric():
    def best(kind, clip):
        given = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
        trainer = trainer_of(kind, "out", max_steps=4 if clip else 3, max_grad_norm=clip, **given)
        trainer.train()
        return trainer.state.best_metric

    assert best(TolerantTrainer, 0) < (second := best(TolerantTrainer, 1e-9))
    assert second == pytest.approx(best(transformers.Trainer, 1e-9))


def test_without_a_launcher_a_job_resumes_with_another_batch():
    steps_of(max_steps=2)
    assert steps_of(True, max_steps=4, gradient_accumulation_steps=5)[0] == [3, 4]


def logged_steps(checkpoint):
    history = transformers.TrainerState.load_from_json(f"{checkpoint}/trainer_state.json").log_history
    return [(entry["step"], "eval_loss" in entry) for entry in history]


class InterruptsEvaluation(transformers.TrainerCallback):
    def on_prediction_step(self, args, state, control, **more):
        if state.global_step == 4:
            raise KeyboardInterrupt


def test_a_resumed_job_and_a_branch_have_the_history_and_the_checkpoints_of_a_stock_run():
    given = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "logging_steps": 1, "max_steps": 6}
    trainer_of(transformers.Trainer, "stock", **given).train()
    with pytest.raises(KeyboardInterrupt):
        trainer_of(TolerantTrainer, "out", callbacks=[InterruptsEvaluation], **given).train()
    await_storage()
    assert steps_of(True, **given)[0] == [5, 6]
    steps_of("stock/checkpoint-2", folder="branch", **given)
    for name in ("checkpoint-4", "checkpoint-6"):
        assert logged_steps(f"out/{name}") == logged_steps(f"branch/{name}") == logged_steps(f"stock/{name}")


def test_a_dry_run_stores_no_weights_and_leaves_output_dir_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(Job.execution, "scratch", tmp_path / "dry")
    trained = tmp_path / "out/checkpoint-5000/model.safetensors"
    trained.parent.mkdir(parents=True)
    trained.write_text("trained")
    given = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    trainer = trainer_of(
        fault_tolerant(transformers.Trainer), "out", max_steps=2, save_total_limit=1, **given
    )
    trainer.args.output_dir = str(tmp_path / "out")
    trainer.train(resume_from_checkpoint=True)
    trainer.save_model(trained.parent)
    trainer.save_state()
    assert sorted(tmp_path.glob("out/**/*")) == [trained.parent, trained] and trained.read_text() == "trained"
    assert not [path for path in tmp_path.glob("dry/**/*") if path.suffix in (".safetensors", ".pt")]


@pytest.mark.parametrize(
    ("has_locks", "metric", "limit"), [(True, "loss", 2), (False, "loss", None), (False, None, 2)]
)
def test_without_a_lock_no_save_may_delete_the_best_checkpoint(
    tmp_path, monkeypatch, has_locks, metric, limit
):
    args = Mock(output_dir=tmp_path, metric_for_best_model=metric, save_total_limit=2)
    trainer = Mock(args=args, job=Mock(key="a"))
    evaluations.folder_of(trainer).mkdir(parents=True)
    if not has_locks:
        monkeypatch.setattr("fcntl.lockf", Mock(side_effect=OSError(errno.ENOSYS, "no locks")))
    with evaluations.turn_to_save(trainer):
        assert args.save_total_limit == limit
    assert args.save_total_limit == 2
