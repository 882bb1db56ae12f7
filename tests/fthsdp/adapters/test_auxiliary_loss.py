"""Mixtral's balancing loss has its stock weight, although microbatches differ in their number of labels."""

import os
import signal
from functools import partial

import pytest
import torch
import transformers
from torch.utils.data import IterableDataset

from fthsdp.huggingface import fault_tolerant
from tests.ftruntime.forked_jobs import TIMEOUTS, run_job

pytestmark = [pytest.mark.slow, pytest.mark.forks]


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def rows_of(varies=True):
    """An epoch ends with a short step. If the number of labels ``varies``, one microbatch has none."""
    tokens = torch.randint(32, (20, 8), generator=torch.Generator().manual_seed(1))
    hidden = [varies * (8 if index in (2, 3) else index % 7) for index in range(20)]
    labels = [row.masked_fill(torch.arange(8) < n, -100) for row, n in zip(tokens, hidden, strict=True)]
    return [{"input_ids": row, "labels": label} for row, label in zip(tokens, labels, strict=True)]


class KillsOnce(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **more):
        killed = args.output_dir + "/killed"
        if os.environ["FTHSDP_REPLICA"] == "1" and state.global_step == 2 and not os.path.exists(killed):
            os.makedirs(killed)
            os.kill(os.getpid(), signal.SIGKILL)


def train(kind, data, folder, accumulation=2, callbacks=None):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_key_value_heads": 2}
    config = transformers.MixtralConfig(
        vocab_size=32, num_attention_heads=2, output_router_logits=True, router_aux_loss_coef=1.0, **sizes
    )
    args = transformers.TrainingArguments(
        str(folder), use_cpu=True, per_device_train_batch_size=2, gradient_accumulation_steps=accumulation,
        train_sampling_strategy="sequential", optim="sgd", learning_rate=0.1, max_grad_norm=0, max_steps=5,
        save_strategy="no", disable_tqdm=True, report_to=[],
    )  # fmt: skip
    trainer = kind(transformers.MixtralForCausalLM(config), args, train_dataset=data, callbacks=callbacks)
    trainer.train()
    if trainer.is_world_process_zero():
        torch.save(trainer.model.state_dict(), folder / "weights.pt")


def weights(kind, data, folder, replicas, ranks, **options):
    torch.set_num_threads(1)
    restarts = run_job(partial(train, kind, data, folder, **options), ranks, folder, replicas=replicas)
    assert restarts == ("callbacks" in options)
    return torch.load(folder / "weights.pt")


def tolerant(replicas):
    return fault_tolerant(transformers.Trainer, config={"timeouts": TIMEOUTS, "min_replicas": replicas})


@pytest.fixture(scope="module")
def of_two_stock_processes(tmp_path_factory):
    return weights(transformers.Trainer, rows_of(), tmp_path_factory.mktemp("stock"), 1, 2)


@pytest.mark.parametrize(("replicas", "ranks", "options"), [(1, 2, {}), (2, 1, {"callbacks": [KillsOnce]})])
def test_ranks_and_replicas_train_as_stock_processes(
    replicas, ranks, options, of_two_stock_processes, tmp_path
):
    found = weights(tolerant(replicas), rows_of(), tmp_path, replicas, ranks, **options)
    torch.testing.assert_close(found, of_two_stock_processes, rtol=0, atol=2e-5)


@pytest.mark.parametrize(("replicas", "varies"), [(1, True), (2, False)])
def test_a_stream_trains_as_in_a_stock_run(replicas, varies, tmp_path):
    data = Stream(rows_of(varies) * 2)
    expected = weights(transformers.Trainer, data, tmp_path / "stock", 1, 1, accumulation=2 * replicas)
    found = weights(tolerant(replicas), data, tmp_path / "job", replicas, 1)
    torch.testing.assert_close(found, expected, rtol=0, atol=2e-5)


def test_replicas_refuse_a_stream_whose_microbatches_differ_in_their_labels(tmp_path):
    with pytest.raises(SystemExit, match=r"labels, so replicas cannot weigh .* use one replica"):
        weights(tolerant(2), Stream(rows_of() * 2), tmp_path, 2, 1)


def test_a_trainer_that_counts_labels_in_python_trains_as_the_stock_one(tmp_path):
    class Counts(transformers.Trainer):
        def get_batch_samples(self, *given):
            batches, labels = super().get_batch_samples(*given)
            return batches, int(labels)

    expected = weights(Counts, rows_of(), tmp_path / "stock", 1, 1)
    found = weights(fault_tolerant(Counts), rows_of(), tmp_path / "job", 1, 1)
    torch.testing.assert_close(found, expected, rtol=0, atol=2e-5)
