"""Adapts the trainer of torchtitan 0.4 and 0.5, whose engine runs the forward and backward passes."""

import logging
import time
from collections.abc import Iterator
from datetime import timedelta
from itertools import chain, islice
from typing import Any, Final

import torch
from torch.distributed import config as distributed_config
from torchtitan.config import ConfigLoader
from torchtitan.distributed.utils import set_pg_timeouts
from torchtitan.observability.logging import init_logger
from torchtitan.trainer import Trainer as TitanTrainer

from ftruntime.train import ConfigError, Sharded, Step, Trainer, Update, final_refusals, job_size

from . import titan_common as common
from ._auxiliary_loss import SteadyCount
from ._tracker_errors import TrackerErrors
from .options import with_options
from .versions import check_method, needs

# What modules collect during a step, and torchtitan clears in hooks of its optimizers.
_EXPERT_COUNTS: Final = "_cumulative_expert_counts_E"  # of BatchWiseLoadBalanceLoss
_MAX_LOGITS: Final = "max_attention_logits_H"  # of QK-clip
_BUFFERS: Final = {
    "*required_bias_histogram_EB": "sum",
    "*instance_acc": "local",
    f"*{_EXPERT_COUNTS}": "local",
}


class FaultTolerantTrainer(TitanTrainer):  # type: ignore[misc]
    """Runs torchtitan's trainer as a replica. ``options`` go to fthsdp's ``Trainer``.

    The constructor raises ConfigError for a setting that cannot work, such as CUDA graphs or CPU offload.
    """

    def __new__(cls, config: Any = None, /, *arguments: Any, **options: Any) -> Any:
        """Also inherit from the recipe's own trainer if that only builds more, as Flux's does."""
        owner = getattr(config, "_owner", TitanTrainer)
        if issubclass(cls, owner) or not _only_builds(owner):
            return super().__new__(cls)
        return super().__new__(type(cls.__name__, (cls, owner), {}))

    @needs("torchtitan")
    def __init__(self, config: Any, /, **options: Any) -> None:
        _check(config)
        config.dump_folder = common.output_of(config.dump_folder)
        if config.parallelism.pipeline_parallel_degree > 1:
            distributed_config.pipeline_per_edge_p2p = True  # type: ignore[attr-defined,unused-ignore]
        common.init_group(config.comm)
        super().__init__(config)
        engine = self.engine
        engine.load_checkpoint()
        _check_engine(engine)
        if config.checkpointer is not None:
            common.check_export(engine.checkpointer)
        self.output_folder = config.dump_folder
        tokens = config.training.num_tokens_per_train_step
        self._accumulation = common.accumulation(
            "training.num_tokens_per_train_step", tokens, self.gradient_accumulation_steps
        )
        self._balancing = _modules_with(_EXPERT_COUNTS, engine)
        self._clipping = _modules_with(_MAX_LOGITS, engine)
        self._has_auxiliary_loss = _at_any_rank(bool(_modules_with("instance_acc", engine)), engine.device)
        self._steady = SteadyCount("labels for each routed token", "data that masks no labels")
        own = {
            # Each shard begins again by itself, as torchtitan's endless loaders do.
            "data": Sharded(self._loader, batch_size=1, wait=False),
            "accumulation": self._accumulation,
            "batch": "constant",
            "scheduler": engine.optim.lr_schedulers,
            "max_norm": engine.optim.config.max_norm,
            "state": {} if engine.optim.ema is None else {"ema": engine.optim.ema},
            "buffers": common.BUFFERS | _BUFFERS,
            "after_update": self._after_update,
            "save_every": 0 if config.checkpointer is None else config.checkpointer.interval,
            "mesh": engine.parallelism_context._global_meshes["dense"],
        }
        self._tracker_errors = TrackerErrors()
        self._flops = 0  # since the last entry of the log
        self.job = Trainer(engine.model_parts, engine.optim.optimizers, **with_options(own, options))
        if self._balancing and (self.job.me.replica, self.job.me.position) == (1, 0):
            logging.getLogger("fthsdp").warning(
                "BatchWiseLoadBalanceLoss balances the experts over the batch of each replica, and a stock "
                "run over the global batch: for exactly that loss, use one replica"
            )

    def _loader(self, shard: int, shards: int) -> _Groups:
        training = self.config.training
        if hasattr(training, "max_context_length"):  # 0.4
            inputs = {"max_context_length": training.max_context_length}
        else:
            length = self.config.model.max_context_length
            inputs = {"max_context_length": length, "vision_processor": self.vision_processor}
        loader = self.config.dataloader.build(
            dp_rank=shard,
            dp_world_size=shards,
            tokenizer=self.tokenizer,
            num_tokens_per_microbatch=training.num_tokens_per_microbatch_per_dp_rank,
            **inputs,
        )
        return _Groups(loader, self.num_pp_microbatches)

    @needs("torchtitan")
    def train(self) -> None:
        """Train until the last step, and export the model if torchtitan has a checkpointer."""
        engine = self.engine
        engine.start_profiler()
        comm = self.config.comm
        if comm.train_timeout_seconds > comm.init_timeout_seconds:  # a short one would kill ranks unsaved
            set_pg_timeouts(timedelta(seconds=comm.train_timeout_seconds), engine.parallelism_context)
        for step in self.job.steps(until=self.config.training.steps):
            self._tracker_errors.check()
            engine.num_completed_steps = step.number
            if step.first_attempt and step.main_replica and self._validates(step.number):
                with self.job.pause():
                    self.validator.validate(engine.model_parts, step.number)
                self._reset_throughput()
            self.train_step(step)
            if step.first_attempt:
                engine.step_profiler()
        engine.close_profiler()
        self._tracker_errors.check()
        if self.config.checkpointer is not None:
            common.export(self.job, engine.checkpointer, self.output_folder)
        if self._validates(self.job.step) and self.job.in_main_replica:
            self.validator.validate(engine.model_parts, self.job.step)

    def _validates(self, step: int) -> bool:
        return step > 0 and self.config.validator is not None and self.validator.should_validate(step)

    def train_step(self, step: Step) -> None:
        """Compute the gradients of the summed loss. The update divides by the tokens of all replicas."""
        engine = self.engine
        metrics = self.metrics_processor
        began_s = time.perf_counter()
        for module in self._clipping:  # no update follows a warm-up or a failed attempt
            getattr(module, _MAX_LOGITS).clear()
        routed_per_label = self._routed_per_label(step) if self._has_auxiliary_loss else None
        for index, group in enumerate(step):
            if index % self._accumulation == 0:  # later microbatches are those of an absent replica
                for module in self._balancing:
                    getattr(module, _EXPERT_COUNTS).zero_()
            metrics.data_loading_times.append(time.perf_counter() - began_s)
            metrics.ntokens_since_last_log += (
                len(group) * self.config.training.num_tokens_per_microbatch_per_dp_rank
            )
            tokens: Any = sum(microbatch.loss_token_counts for microbatch in group)
            routed: Any = sum(microbatch.routing_token_counts for microbatch in group)
            if routed_per_label is None and self._has_auxiliary_loss and routed.any():
                self._steady.check(step, float(tokens / routed))
            # An auxiliary loss is a mean over the step's routed tokens, and the update divides by its labels.
            divisor = routed / tokens.clamp(min=1) if routed_per_label is None else routed_per_label
            result = engine.forward_backward(
                microbatch_groups=[group],
                global_loss_token_counts=torch.ones_like(tokens),
                global_routing_token_counts=divisor,
            )
            self._flops += getattr(result, "num_flops", 0)  # 0.4 derives them from the tokens
            weight = tokens / engine.parallelism_context.cp  # weights add up along cp
            step.record(result.loss if engine.pp_has_last_stage else 0.0, weight=weight)
            began_s = time.perf_counter()

    def _routed_per_label(self, step: Step) -> torch.Tensor | None:
        """Return the step's routed tokens over its labels, or None if it has samples of other replicas."""
        if (groups := step._of_all_replicas()) is None:
            return None
        counts = torch.zeros(2, dtype=torch.int64, device="cpu")
        for microbatch in chain.from_iterable(groups):
            counts += torch.stack([microbatch.routing_token_counts[0], microbatch.loss_token_counts])
        counts = counts.to(self.engine.device)
        torch.distributed.all_reduce(counts)  # ranks that share their samples add to both counts alike
        return counts[:1].clamp(min=1) / counts[1].clamp(min=1)

    def _after_update(self, update: Update) -> None:
        if self.engine.optim.ema is not None:
            self.engine.optim.ema.step(update.step)
        if common.log(self.metrics_processor, update, self._tracker_errors, self._flops):
            self._reset_throughput()

    def _reset_throughput(self) -> None:
        self.metrics_processor.reset()
        self._flops = 0


class _Groups:
    """Wraps a loader, and yields lists of the ``size`` microbatches that go through a pipeline together."""

    def __init__(self, loader: Any, size: int) -> None:
        self._loader = loader
        self._size = size
        self.state_dict = loader.state_dict
        self.load_state_dict = loader.load_state_dict

    def __iter__(self) -> Iterator[list[Any]]:
        microbatches = iter(self._loader)
        while len(group := list(islice(microbatches, self._size))) == self._size:
            yield group

    def __del__(self) -> None:
        self._loader.close()  # or its thread would live on


def _only_builds(trainer: type) -> bool:
    """Return whether ``trainer`` overrides nothing of torchtitan's own but its constructor and settings."""
    overridden = {name for name in vars(trainer) if hasattr(TitanTrainer, name) and not name.startswith("__")}
    return trainer.__bases__ == (TitanTrainer,) and overridden <= {"Config", "_abc_impl"}


def _modules_with(attribute: str, engine: Any) -> list[Any]:
    return [module for part in engine.model_parts for module in part.modules() if hasattr(module, attribute)]


def _at_any_rank(is_true: bool, device: torch.device) -> bool:
    """Return whether ``is_true`` holds at a rank of the replica, whose pipeline stages have other modules."""
    count = torch.tensor(int(is_true), device=device)
    torch.distributed.all_reduce(count)
    return bool(count)


@final_refusals()
def _check_engine(engine: Any) -> None:
    counts = ["global_loss_token_counts", "global_routing_token_counts"]
    check_method("torchtitan", type(engine).forward_backward, takes=["microbatch_groups", *counts])
    common.refuse_resumed(engine.num_completed_steps)
    if _modules_with(_MAX_LOGITS, engine) and (replicas := job_size().replicas) > 1:
        raise ConfigError(
            f"QK-clip would scale the weights of {replicas} replicas differently, each by its own attention "
            "logits: use one replica, or an attention without QK-clip"
        )
    tables = [module for module in _modules_with("row_mesh", engine) if module.row_mesh is not None]
    if any(table.row_mesh.size() > 1 for table in tables):
        raise ConfigError(
            "an n-gram table whose rows belong to several data-parallel ranks is not supported: give a "
            "replica one data-parallel rank, or train a model without that table"
        )


@final_refusals()
def _check(config: Any) -> None:
    common.check_common(config, config._owner if _only_builds(config._owner) else TitanTrainer)
    balancer = getattr(config.dataloader, "balancer", None)
    optimizers = config.optim.optimizer.optimizers
    refused = {
        "sdc_replayer": (config.sdc_replayer, "use the job's duplicate_every"),
        "dist_moe_runtime": (config.dist_moe_runtime, "use plain expert parallelism"),
        "dataloader.num_mtp_layers": (
            config.dataloader.num_mtp_layers,
            "train without multi-token prediction",
        ),
        # It exchanges microbatches between loaders, but a replica also reads those of an absent one.
        "dataloader.balancer": (
            balancer and any(kind.__name__ == "GlobalBalancer" for kind in balancer._owner.__mro__),
            "use LocalBalancer",
        ),
        "moment_cpu_offload_fraction": (
            any(getattr(optimizer, "moment_cpu_offload_fraction", 0) for optimizer in optimizers),
            "leave it out",
        ),
        "create_seed_checkpoint": (config.create_seed_checkpoint, "run torchtitan itself for that"),
        "comm.backend": ("fake" in str(config.comm.backend), "do a dry run with fthsdp run"),
        "optim.gradient_clipper": (
            config.optim.gradient_clipper._owner.__name__ != "GradientClipper",
            "the job clips by optim.max_norm",
        ),
    }
    for name, (given, remedy) in refused.items():
        if given:
            raise ConfigError(f"this {name} is not supported: {remedy}")


def parse_arguments(arguments: list[str]) -> Any:
    """Start torchtitan's log, and return the configuration that its command line gives.

    The command line has no flag for CUDA graphs, so they are turned off here.
    """
    init_logger()
    config = ConfigLoader().load(arguments)
    setattr(config.training, common.graphs_setting(config), True)
    return config
