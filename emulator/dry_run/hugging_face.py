"""Lets fine-tuning run on mock GPUs without the model's weights, and without bitsandbytes' paged memory.

``from_pretrained`` of transformers 5 first builds the model on the meta device, which tells the shape of
every weight. So a checkpoint is never downloaded: the loader gets placeholders in its place. Large ones are
zeros that take no memory (``gpu/backend.cpp``). Nothing is written to Hugging Face's cache.
"""

import contextlib
import inspect
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from ftruntime.system.after_import import when_imported

from ..gpu.cuda_module import replace
from ..gpu.machine import Machine
from ._sparse_saves import LARGE_BYTES
from .user_tests import note_placeholders

MODELING = "transformers.modeling_utils"
ABSENT = "fthsdp-absent-weights-"  # begins the name of the file that stands for a checkpoint
INITIAL_DEVIATION = 0.02  # of small matrices, whose values the CPU computes with


def adapt_hugging_face(machine: Machine) -> None:
    """Adapt transformers and bitsandbytes as soon as the program imports them."""
    when_imported(MODELING, partial(_adapt_transformers, machine))
    when_imported("bitsandbytes.functional", partial(_adapt_paging, machine))


def _adapt_paging(machine: Machine) -> None:
    def get_paged(*shape: int, dtype: torch.dtype = torch.float32, device: Any = "cuda") -> Tensor:
        machine.substitute("paged optimizer", "its state stayed on the GPU, and counts towards the peak")
        return torch.empty(shape, dtype=dtype, device=device)

    def fill(tensor: Tensor, value: float, **options: Any) -> None:
        tensor.fill_(value)

    replace(sys.modules["bitsandbytes.functional"], get_paged=get_paged, fill=fill)


def _adapt_transformers(machine: Machine) -> None:
    modeling: Any = sys.modules[MODELING]
    load = getattr(modeling.PreTrainedModel, "_load_pretrained_model", None)
    if load is None or "load_config" not in inspect.signature(load).parameters:
        machine.substitute("from_pretrained", "read the real weights; transformers 5 would need none")
        return

    # These are binaries for the real CUDA runtime.
    hub_kernels = find_spec("kernels") is not None and os.getenv("USE_HUB_KERNELS") != "0"
    os.environ["USE_HUB_KERNELS"] = "0"
    replace(modeling, _kernels_enabled=lambda: False)

    @wraps(load)
    def load_placeholders(
        model: Any, given: Any, files: Any, load_config: Any, *args: Any, **kwargs: Any
    ) -> Any:
        is_ours = given is None
        if given is None and files and ABSENT in files[0]:
            os.unlink(files[0])
            name = load_config.pretrained_model_name_or_path
            machine.substitute(f"the weights of {name}", "not downloaded; placeholders stood for them")
            note_placeholders()
            given = _placeholders(machine, model, load_config.hf_quantizer)
        elif given is None and files and all(file.endswith(".safetensors") for file in files):
            given = dict(_small_weights(machine, files))
        if hub_kernels:
            machine.substitute("kernels from the Hub", "turned off; transformers' own layers ran")
        unread = list(given.values()) if is_ours and given else []
        loaded = load(model, given, files, load_config, *args, **kwargs)
        _count_on_host(machine, model, unread)
        return loaded

    resolve = partial(_resolve_locally, modeling._get_resolved_checkpoint_files)
    replace(modeling, _get_resolved_checkpoint_files=resolve)
    replace(modeling.PreTrainedModel, _load_pretrained_model=staticmethod(load_placeholders))


def _resolve_locally(resolve: Callable[..., Any], **options: Any) -> Any:
    """Return the checkpoint's files if they are all on this host, and else one tiny placeholder file."""
    if options.get("gguf_file") or options["pretrained_model_name_or_path"] is None:
        return resolve(**options)
    local = {**(options.get("download_kwargs") or {}), "local_files_only": True, "force_download": False}
    with contextlib.suppress(OSError, KeyError):
        files, index = resolve(**options | {"download_kwargs": local})
        if all(map(_is_whole, files)):
            return files, index
    # The loader takes the type of the weights from this file if the model's config does not name one.
    with tempfile.NamedTemporaryFile(prefix=ABSENT, suffix=".safetensors", delete=False) as file:
        file.write(import_module("safetensors.torch").save({"weight": torch.zeros(1, device="cpu")}))
    return [file.name], None


def _is_whole(file: str) -> bool:
    """Return whether a file holds its weights. A clone without large files has only pointers or headers."""
    if not file.endswith(".safetensors"):
        with open(file, "rb") as opened:
            return not opened.read(8).startswith(b"version ")
    safetensors = import_module("safetensors")
    try:
        with safetensors.safe_open(file, "pt"):
            return True
    except safetensors.SafetensorError:
        return False


def _is_large(machine: Machine, shape: Sequence[int]) -> bool:
    """Return whether a weight is too large for a mock GPU to store its values, even in 16 bits."""
    return 2 * torch.Size(shape).numel() > machine.compute_bytes


def _unread(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return zeros. Large ones are pages that nobody has written, which count as little towards the host's
    memory as the files from which a real loader takes one weight at a time."""
    weight = torch.empty(shape, dtype=dtype, device="cpu")
    return weight if weight.nbytes >= LARGE_BYTES else weight.zero_()


def _count_on_host(machine: Machine, model: Any, unread: Sequence[Tensor]) -> None:
    """Write the large placeholders that have become the model's own weights, so that they count."""
    places = {weight.data_ptr() for weight in unread if _is_large(machine, weight.shape)}
    for weight in model.parameters():
        if type(weight.data) is Tensor and weight.is_floating_point() and weight.data_ptr() in places:
            weight.data.zero_()


def _small_weights(machine: Machine, files: Sequence[str]) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of a checkpoint. Large floating-point ones are not read, and become zeros."""
    for file in files:
        with import_module("safetensors").safe_open(file, "pt") as opened:
            for name in opened.keys():  # noqa: SIM118 (it is no dict)
                header = opened.get_slice(name)
                dtype = sys.modules[MODELING].str_to_torch_dtype[header.get_dtype()]
                if dtype.is_floating_point and _is_large(machine, header.get_shape()):
                    machine.substitute("large weights of from_pretrained", "not read; zeros stood for them")
                    note_placeholders()
                    yield name, _unread(header.get_shape(), dtype)
                else:
                    yield name, opened.get_tensor(name)


def _placeholders(machine: Machine, model: Any, quantizer: Any) -> dict[str, Tensor]:
    """Return a state dict of placeholder weights for ``model``, which is on the meta device."""
    if quantizer is not None and quantizer.quantization_config.quant_method == "bitsandbytes":
        quantizer.pre_quantized = False  # Its scales are no weights of the model, so it makes them anew.
    tied = getattr(model, "all_tied_weights_keys", {})  # The loader would untie two that it is both given.
    generator = torch.Generator().manual_seed(0)
    weights = {}
    for name, meta in (*model.named_parameters(remove_duplicate=False), *model.named_buffers()):
        path, _, own = name.rpartition(".")
        if name in tied or own in model.get_submodule(path)._non_persistent_buffers_set:
            continue
        quantized = hasattr(meta, "quant_state") or hasattr(meta, "SCB")
        dtype = model.config.dtype if quantized else meta.dtype
        weight = _unread(meta.shape, dtype)
        if weight.is_floating_point() and not _is_large(machine, meta.shape) and not name.endswith("bias"):
            drawn = INITIAL_DEVIATION * torch.randn(meta.shape, generator=generator, device="cpu")
            weight.copy_(drawn if meta.ndim > 1 else 1 + drawn)  # Vectors are scales and variances.
        weights[name] = weight
    return weights
