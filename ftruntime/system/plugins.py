"""Finds back ends from other packages: by the name of an entry point, or as ``module:name``."""

from collections.abc import Callable, Iterable
from typing import Any, Final

from ..protocol.errors import ConfigError

ALL_REDUCES: Final = "fthsdp.all_reduce"  # entry point groups
STORES: Final = "fthsdp.store"


def installed(group: str) -> list[str]:
    """The names that installed packages have registered in ``group``."""
    from importlib.metadata import entry_points  # slow to import, and most jobs do not need it

    return sorted(entry_points(group=group).names)


def exists(group: str, name: str) -> bool:
    """Whether ``name`` is registered in ``group``, or has the form ``module:name``. Imports no back end."""
    return ":" in name or name in installed(group)


def choices(group: str, built_in: Iterable[str]) -> str:
    """Return the built-in and installed names of ``group`` as text for an error message."""
    names = ", ".join(dict.fromkeys([*built_in, *installed(group)]))
    return f"one of {names}, or MODULE:NAME"


def load(group: str, name: str, parameters: tuple[str, ...]) -> Callable[..., Any]:
    """Import and return the factory ``name``, which must accept ``parameters``. Raises ConfigError."""
    import pkgutil

    from .signatures import signature_of

    target = name if ":" in name else _target(group, name)
    try:
        factory: Callable[..., Any] = pkgutil.resolve_name(target)
    except Exception as error:  # importing runs the package's code, which may raise anything
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"{target} cannot be loaded ({type(error).__name__}: {reason}): install its package on every host"
        ) from None
    try:
        signature_of(factory).bind(*parameters)
    except TypeError:
        raise ConfigError(f"{target} must be callable with ({', '.join(parameters)})") from None
    except ValueError:  # an extension module's function, whose signature is unknown
        pass
    return factory


def _target(group: str, name: str) -> str:
    from importlib.metadata import entry_points

    targets = sorted({f"{point.module}:{point.attr or ''}" for point in entry_points(group=group, name=name)})
    if not targets:
        raise ConfigError(f"no installed package has {name!r} in the entry point group {group}")
    if len(targets) > 1:  # hosts might choose different ones
        raise ConfigError(f"several packages register {name!r}: write {' or '.join(targets)} instead")
    return targets[0]
