"""An import hook that substitutes mutated source for some modules."""

import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType


def bend(sources: Mapping[str, str]) -> None:
    """Load these modules from ``sources`` for the rest of this process. None may be imported yet."""
    loaded = sorted(sources.keys() & sys.modules.keys())
    assert not loaded, f"{loaded} are imported already, and as they are"
    sys.meta_path.insert(0, _Finder(sources))


class _Bent(SourceFileLoader):
    """Compiles the given source instead of the file's content."""

    def __init__(self, name: str, path: str, source: str) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)


class _Finder:
    """An import finder for the mutated modules from ``sources``. It goes first in ``sys.meta_path``."""

    def __init__(self, sources: Mapping[str, str]) -> None:
        self._sources = sources

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self._sources:
            return None
        spec = PathFinder.find_spec(name, path)
        assert spec is not None and spec.origin is not None
        spec.loader = _Bent(name, spec.origin, self._sources[name])
        return spec
