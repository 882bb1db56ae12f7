"""Reads what a script is made of: its own modules, the files of settings that it uses, and the environment
variables that it names."""

import platform
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from ftruntime.resume.experiment import digest, given_files, named_settings, small_file, variables_in

from .own_code import is_own_module
from .written_files import outputs_among, settings_read, was_written

WRITTEN: Final = b"\0"  # stands for the content of a file that the script writes


def modules() -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the text of the imported files that are not installed, and the versions of the libraries."""
    files: dict[str, bytes] = {}
    versions = {"Python": platform.python_version()}
    for name, attributes in _imported():
        if not is_own_module(name, file := attributes.get("__file__")):
            is_library = "." not in name and name not in sys.stdlib_module_names
            if is_library and isinstance(version := attributes.get("__version__"), str):
                versions[name] = str(version)
        elif isinstance(file, str) and file.endswith(".py"):
            # The path from the package's root is the same on every host, and in every release.
            depth = 1 + name.count(".") + file.endswith("__init__.py")
            files |= _read("/".join(Path(file).parts[-depth:]), Path(file))
    return files, versions


def given_settings(checkpoints: Path | None) -> dict[str, bytes]:
    """Return the files of settings that the arguments name."""
    paths = given_files(sys.argv[1:])
    outputs = _outputs(paths, checkpoints)
    found: dict[str, bytes] = {}
    last_named = {path.name: path for path in paths}
    for path in paths:
        name = path.name if last_named[path.name] == path else f"{path.parent}/{path.name}"
        found |= {name: WRITTEN} if path in outputs else _read(name, path)
    return found


def used_settings(
    sources: Mapping[str, bytes], own: Path | None = None, others: Collection[Path] = ()
) -> dict[str, bytes]:
    """Return the files of settings that the process has read, or that its ``sources`` name. A file is none
    if a job has written it whose checkpoints lie in this job's ``own`` place, or in ``others``."""
    given = {path.absolute() for path in given_files(sys.argv[1:])}
    paths = {*settings_read(), *named_settings(sources.values(), Path(sys.argv[0]).parent)} - given
    for place in (own, *others):
        paths -= {*_outputs(paths, place, marks=place is own)}
    texts = (_read(f"{path.parent.name}/{path.name}", path) for path in sorted(paths))
    return {name: text for found in texts for name, text in found.items() if text != WRITTEN}


def _outputs(paths: Collection[Path], checkpoints: Path | None, marks: bool = True) -> list[Path]:
    return outputs_among(paths, checkpoints / "starts" / "written", marks) if paths and checkpoints else []


def inputs_of(sources: Mapping[str, bytes], checkpoints: Path | None = None) -> dict[str, str]:
    """Return ``Program.inputs``."""
    files = {name: digest(text) for name, text in used_settings(sources, checkpoints).items()}
    return files | variables_in(sources.values())


def _imported() -> Iterator[tuple[str, dict[str, object]]]:
    """Yield each module's name and ``__dict__``. Reading attributes could make a lazy module import more."""
    for name, module in list(sys.modules.items()):
        try:  # contextlib.suppress is slow for thousands of modules
            yield name, object.__getattribute__(module, "__dict__")
        except AttributeError:
            continue


def _read(name: str, path: Path) -> dict[str, bytes]:
    """Return ``{name: content}`` for the file ``path``, or {} if it is unreadable or too large."""
    content = WRITTEN if was_written(path) else small_file(path)
    return {} if content is None else {name: content}
