"""Compiles the protocol and the emulator's hot modules with mypyc: ``python -m ftruntime.compiled.build
FOLDER``. ``compiled/finder.py`` loads the result.

Needs the extra ``compiled``, a C compiler and the headers of this Python.
"""

import argparse
import contextlib
import shutil
import sys
import tempfile
from pathlib import Path

from .finder import CORE, LIBRARY, ROOT, STAMP, VARIABLE, fingerprint

# Skip libraries whose types the core does not need: torch alone would take a minute.
MYPY = """\
[mypy]
follow_imports = silent

[mypy-faker.*,hypothesis.*,numpy.*,rich.*,torch.*]
follow_imports = skip
"""
COMPILER_FLAGS = [
    "-ffp-contract=off",  # a fused multiply-add would round differently from Python
    "-Wno-misleading-indentation",  # for this warning, GCC spends minutes rereading the generated source
]


def build(folder: Path, opt_level: str = "3") -> None:
    """Compile the modules of ``CORE`` into ``folder``. Exits with mypy's message on a type error.

    Raises ImportError without mypyc or setuptools, setuptools' CompileError without a compiler.
    """
    from mypyc.build import mypycify
    from setuptools import Distribution
    from setuptools.command.build_ext import build_ext

    folder = folder.resolve()
    stamp = folder / STAMP
    sources = fingerprint()
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(_sources(Path(temporary, "sources"))):
        config = Path(temporary, "mypy.ini")
        config.write_text(MYPY, encoding="ascii")
        options = [f"--config-file={config}", f"--cache-dir={temporary}/mypy"]
        files = [name.replace(".", "/") + ".py" for name in CORE]
        extensions = mypycify(
            [*options, *files],
            opt_level=opt_level,
            debug_level="0",  # which shortens the build
            target_dir=f"{temporary}/c",
            group_name=LIBRARY,
        )
        for extension in extensions:
            extension.extra_compile_args += COMPILER_FLAGS
        command = build_ext(Distribution({"name": "fthsdp", "ext_modules": extensions}))
        command.build_lib, command.build_temp = str(folder), f"{temporary}/objects"
        command.ensure_finalized()
        stamp.unlink(missing_ok=True)
        command.run()
    stamp.write_text(sources, encoding="ascii")


def _sources(folder: Path) -> Path:
    """Copy our packages to ``folder``: in site-packages, mypy would treat all libraries as our source."""
    for package in ("ftruntime", "emulator", "faultinject", "conformance"):
        shutil.copytree(ROOT / package, folder / package, ignore=shutil.ignore_patterns("__pycache__"))
    return folder


def main() -> None:
    """Build the core, and print how to use it."""
    parser = argparse.ArgumentParser(
        prog="python -m ftruntime.compiled.build", description="Compile the core."
    )
    parser.add_argument("folder", type=Path, help="where to, for example build/compiled")
    parser.add_argument("--opt-level", default="3", choices="0123", help="of the C compiler (default: 3)")
    options = parser.parse_args()
    try:
        build(options.folder, options.opt_level)
    except ImportError as error:
        sys.exit(f"{error}: pip install -e '.[compiled]' brings it")
    print(f"{VARIABLE}={options.folder} uses it")


if __name__ == "__main__":
    main()
