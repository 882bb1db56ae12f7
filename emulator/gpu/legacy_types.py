"""Provides legacy tensor types such as ``torch.cuda.FloatTensor``, which CPU builds define but reject."""

from typing import Any

import torch

from .cuda_module import replace

KINDS = "Double Float Half BFloat16 Long Int Short Char Byte Bool".split()


class LegacyType(type):
    """Replaces a type such as ``torch.cuda.FloatTensor``. ``on_host`` is its namesake in ``torch``."""

    on_host: Any
    dtype: torch.dtype
    is_cuda, is_sparse, layout = True, False, torch.strided

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, torch.Tensor) and instance.is_cuda and instance.dtype == cls.dtype

    def __call__(cls, *args: Any, device: Any = None) -> torch.Tensor:
        """Make a tensor from sizes, from values, or from a tensor of this type, whose memory it shares."""
        device = "cuda" if device is None else device
        if all(isinstance(argument, int | torch.Size) for argument in args):
            return torch.empty(*args or (0,), dtype=cls.dtype, device=device)
        made: torch.Tensor = args[0][...] if isinstance(args[0], cls) else cls.on_host(*args).to(device)
        return made


def patch_legacy_types() -> None:
    """Replace ``torch.cuda.FloatTensor`` and its siblings, and let ``set_default_tensor_type`` take them."""
    types: dict[str, LegacyType] = {}
    for kind in KINDS:
        # ``Tensor.type`` reads the qualified name of the class.
        name, on_host = f"torch.cuda.{kind}Tensor", getattr(torch, f"{kind}Tensor")
        types[name] = LegacyType(name, (), {"on_host": on_host, "dtype": on_host.dtype})
        setattr(torch.cuda, f"{kind}Tensor", types[name])
    set_on_host = torch.set_default_tensor_type

    def set_default(given: Any) -> None:
        chosen: Any = types.get(given, given)
        on_gpu = isinstance(chosen, LegacyType)
        set_on_host(chosen.on_host if on_gpu else chosen)
        torch.set_default_device("cuda" if on_gpu else None)

    replace(torch, set_default_tensor_type=set_default)
