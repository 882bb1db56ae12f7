"""Checks a framework for the names that its adapter uses, many of which are private.

A release that has these names works; otherwise the error names one it lacks. Only torchtitan is also refused
by its number, because each of its releases has needed changes to its adapter.
"""

import inspect
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from typing import Any, Final, NoReturn

from torch.torch_version import TorchVersion

from ftruntime.system.signatures import signature_of
from ftruntime.train import ConfigError, final_refusals

# The module of each package, and the extra that installs it.
PACKAGES: Final = {
    "transformers": ("transformers", "huggingface"),
    "megatron-core": ("megatron", "megatron"),
    "torchtitan": ("torchtitan", "torchtitan"),
}


@final_refusals()
def refuse(package: str, missing: str) -> NoReturn:
    """Raise ConfigError, because ``package`` is absent or lacks what ``missing`` describes."""
    extra = f"fthsdp[{PACKAGES[package][1]}]"
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        raise ConfigError(f"{package} is not installed: install {extra}") from None
    raise ConfigError(
        f"{package} {version} lacks {missing}, which its adapter needs: install a release that "
        "docs/frameworks.md in fthsdp's sources lists, or a newer fthsdp"
    )


@final_refusals()
def check_torchtitan() -> None:
    """Raise ConfigError for a release beyond those of the extra. A checkout may have no number."""
    with suppress(metadata.PackageNotFoundError):
        if TorchVersion(version := metadata.version("torchtitan")) >= "0.6.0a0":
            raise ConfigError(
                f"torchtitan {version} is installed, and fthsdp works with 0.3 to 0.5: "
                "run pip install 'torchtitan<0.6'"
            )


@contextmanager
def needs(package: str) -> Iterator[None]:
    """Raise ConfigError if the adapter's code in this block uses a name that ``package`` lacks."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        owners = {module.partition(".")[0] for module in _modules_of(error)}
        if PACKAGES[package][0] not in owners or not frame.f_globals["__name__"].startswith("fthsdp."):
            raise
        refuse(package, f"a name ({str(error).partition(' (/')[0]})")


def _modules_of(error: ImportError | AttributeError) -> list[str]:
    """Return the modules that could have defined the missing name."""
    if isinstance(error, ImportError):
        return [error.name or ""]
    if inspect.ismodule(error.obj):
        return [error.obj.__name__]
    kind = error.obj if isinstance(error.obj, type) else type(error.obj)
    return [base.__module__ for base in kind.__mro__]


def check_method(
    package: str, method: Callable[..., Any], takes: Sequence[str] | None = None, uses: Sequence[str] = ()
) -> None:
    """Raise ConfigError unless ``method`` of ``package`` can be called with exactly the arguments ``takes``,
    and its body uses the names ``uses``. A mismatch would otherwise fail late or silently."""
    for name in uses:
        if name not in inspect.unwrap(method).__code__.co_names:
            refuse(package, f"{name} in {method.__qualname__}")
    if takes is not None:
        try:
            signature_of(method).bind(None, **dict.fromkeys(takes))
        except TypeError as error:
            refuse(package, f"{method.__qualname__}({', '.join(takes)}) ({error})")
