"""Writes a benchmark's results into its page, whose other text is written by hand."""

import importlib.metadata
import os
import platform
import subprocess
import tomllib
from collections.abc import Sequence
from pathlib import Path

import psutil

PROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"
END = "\n<!-- end -->"


def write_measured(page: Path, text: str, marker: str = "measured") -> None:
    """Replace what stands between ``marker`` and the next end marker of ``page`` with ``text``."""
    before, begin, rest = page.read_text(encoding="utf-8").partition(f"<!-- {marker} -->")
    after = rest[rest.index(END) :]
    page.write_text(f"{before}{begin}\n{text.strip()}{after}", encoding="utf-8")


def markdown(headings: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table. A bar would end its cell, so it is replaced by a slash."""
    table = [headings, ["---"] * len(headings), *lines]
    return "\n".join("| " + " | ".join(cell.replace("|", "/") for cell in line) + " |" for line in table)


def seconds_text(seconds: float) -> str:
    """Format a time with three digits, in milliseconds if it is below one second."""
    return f"{seconds:.3g} s" if seconds >= 1 else f"{seconds * 1000:.3g} ms"


def machine() -> str:
    """Describe this checkout's version and this machine, without its name."""
    with open("/proc/cpuinfo", encoding="utf-8") as lines:
        model = next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "")
    version = tomllib.loads(PROJECT.read_text(encoding="utf-8"))["project"]["version"]
    return (
        f"fthsdp {version} on {len(os.sched_getaffinity(0))} cores ({model or platform.machine()}), "
        f"{psutil.virtual_memory().total / 2**30:.0f} GiB, Linux {platform.release().partition('-')[0]}, "
        f"Python {platform.python_version()}, torch {importlib.metadata.version('torch')}"
    )


def versions(python: str, package: str) -> str:
    """Return the versions of a tool's package and of torch, as the tool's own interpreter finds them."""
    names = [package, "torch"]
    code = (
        f"from importlib.metadata import version as v; print(*(f'{{n}} {{v(n)}}' for n in {names}), sep=', ')"
    )
    return subprocess.run([python, "-c", code], capture_output=True, text=True).stdout.strip()
