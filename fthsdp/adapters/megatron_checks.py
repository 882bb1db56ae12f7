"""Refuses the settings of Megatron-Core that cannot work in a fault-tolerant job."""

import math
from typing import Any, Final

from ftruntime.train import ConfigError, final_refusals

from .versions import refuse

NOT_CAPTURED: Final = "keeps state that a returning replica would not get: turn it off"
OWN_CLIPPING: Final = "clips or skips by a norm of its own: turn it off"
# Settings of the model, its DDP wrapper and the optimizer that must be false or absent.
REFUSED: Final = {
    "fp16": "needs a loss scale, which would differ between replicas: use bf16",
    "fp8_param_gather": NOT_CAPTURED,
    "fp4_param_gather": NOT_CAPTURED,
    "use_precision_aware_optimizer": "hides the master weights: turn it off",
    "optimizer_cpu_offload": "hides the master weights: turn it off",
    "use_layer_wise_distributed_optimizer": "is not supported: use use_distributed_optimizer",
    "use_megatron_fsdp": "is not supported: use use_distributed_optimizer",
    "overlap_param_gather_with_optimizer_step": "needs a forward pass after each update: turn it off",
    "overlap_moe_expert_parallel_comm": "replaces the forward step by a plan: turn it off",
    "optimizer_cuda_graph": "replays the update with one replica's gradients: turn it off",
    "dsa_indexer_clip_grad": OWN_CLIPPING,
}


@final_refusals()
def check_setup(chunks: list[Any], optimizer: Any) -> None:
    """Raise ConfigError, naming the setting, for the first one that a fault-tolerant job cannot use."""
    if not chunks or not all(hasattr(chunk, "ddp_config") for chunk in chunks):
        raise ConfigError("the model has no gradient buffers: wrap it in Megatron's DistributedDataParallel")
    if not hasattr(optimizer, "chained_optimizers"):
        raise ConfigError(f"the optimizer is a {type(optimizer).__name__}: use get_megatron_optimizer")
    model = chunks[0].config
    configs = [model, chunks[0].ddp_config, *(one.config for one in optimizer.chained_optimizers)]
    for name, why in REFUSED.items():
        if any(getattr(config, name, None) for config in configs):
            raise ConfigError(f"{name} {why}")
    if any(math.isfinite(getattr(config, "grad_norm_skip_threshold", math.inf)) for config in configs):
        raise ConfigError(f"grad_norm_skip_threshold {OWN_CLIPPING}")
    if any(getattr(param, "grad_norm_group", None) for chunk in chunks for param in chunk.parameters()):
        raise ConfigError(f"a parameter's grad_norm_group, as with mtp_detach_heads, {OWN_CLIPPING}")
    for of in ("", "expert_"):
        if getattr(model, f"{of}gtp_weight_remat_size", 1) > 1:
            raise ConfigError(f"{of}tensor_parallel_num_weight_shards is untested: leave it out")
    if model.fp8 and model.fp8_recipe == "delayed":
        raise ConfigError("fp8_recipe delayed has scales of one replica's history: choose another recipe")
    if getattr(model, "cuda_graph_impl", "none") != "none":
        raise ConfigError("cuda_graph_impl fixes the generators, which each microbatch seeds: set it to none")
    for kind in ("global_aux_loss", "quantile_balancing"):
        if kind in model.moe_router_load_balancing_type:
            raise ConfigError(
                f"moe_router_load_balancing_type {kind} would see one replica's tokens: use aux_loss, "
                "seq_aux_loss or moe_router_enable_expert_bias"
            )


def check_names(chunks: list[Any], optimizer: Any) -> None:
    """Raise ConfigError if the installed Megatron lacks an attribute that the adapter needs.

    Only attributes whose absence would be noticed late or never are checked. The adapter either just sets
    these attributes, or does not use them until an update or a recovery.
    """
    needed = [(optimizer, "step_with_ready_grads")]
    for chunk in chunks:
        needed += [(chunk, "start_param_sync")]
        groups = (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups)
        needed += [(group, "param_gather_dispatched") for group in groups]
    for one in optimizer.chained_optimizers:
        if one.config.bf16 or one.config.use_distributed_optimizer:  # it has master weights
            needed += [(one, "_copy_main_params_to_model_params")]
    needed += [(chunks[0].config, "finalize_model_grads_func")]
    for owner, name in needed:
        if not hasattr(owner, name):
            refuse("megatron-core", f"{type(owner).__name__}.{name}")
