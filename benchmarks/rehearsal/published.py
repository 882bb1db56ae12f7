"""Prints the predicted step time and memory beside those of published runs on real GPUs.

    python -m benchmarks.rehearsal.published [--write]
    python -m benchmarks.rehearsal.published --trace CLONES [RUN ...]

The first form takes seconds, because ``traced/`` holds the operations and the memory of each run. The second
rehearses the named runs again, or those that have no files there. ``CLONES`` is as in ``checkouts.py``.
``--write`` puts the tables into ``published.md``.
"""

import argparse
import json
import re
import shlex
import shutil
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from statistics import fmean

import msgspec

from benchmarks.rehearsal.checkouts import check_out, rehearse
from emulator.dry_run import step_time, summary
from emulator.gpu.models import GIB, MODELS
from emulator.gpu.timing.costs import Costs, costs_of
from emulator.gpu.timing.prediction import predict, step_seconds
from emulator.gpu.timing.recording import Recording, read_recordings

HERE = Path(__file__).resolve().parent
TRACED = HERE / "traced"
OPTIONS = "--fold --folder result --steps 2 --compute-mib 0.1"
PAGE = HERE / "published.md"


class Program(msgspec.Struct, forbid_unknown_fields=True):
    """A program, and the checkout that has it. Without one it is a script of this folder."""

    command: str
    checkout: str = ""
    variables: dict[str, str] = {}


class Run(msgspec.Struct, forbid_unknown_fields=True):
    """A published run. ``published_runs.toml`` explains the fields."""

    name: str
    program: str
    arguments: str
    gpu: str
    gpus: int
    tokens: int
    source: str
    tokens_per_s: float | None = None
    reserved_gib: float | None = None
    allocated_gib: float | None = None
    network_gbps: float | None = None
    unfold: list[int] = []
    assumed: str = ""
    fitted: str = ""
    blind: bool = False
    variables: dict[str, str] = {}

    @property
    def step_seconds(self) -> float:
        assert self.tokens_per_s is not None
        return self.tokens / self.tokens_per_s

    @property
    def use(self) -> str:
        """What its time is for."""
        return "**fitted**" if self.fitted else "judged"

    def on_network(self, costs: Costs) -> Costs:
        return msgspec.structs.replace(costs, network_gbps=self.network_gbps or costs.network_gbps)


class _Table(msgspec.Struct):
    programs: dict[str, Program]
    runs: list[Run]


def _table() -> _Table:
    return msgspec.convert(tomllib.loads((HERE / "published_runs.toml").read_text()), _Table)


def read_runs() -> list[Run]:
    """Return the runs that have been traced."""
    return [run for run in _table().runs if (TRACED / f"{run.name}.json").exists()]


@cache
def recordings(name: str) -> list[Recording]:
    return read_recordings(TRACED / f"{name}.json.xz")


def predicted_seconds(run: Run, costs: Costs) -> float:
    return step_seconds(recordings(run.name), run.on_network(costs))


def trace(run: Run, program: Program, clones: Path) -> None:
    """Rehearse a run, and keep its operations and its memory. A failure keeps the output instead."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if program.checkout:
            check_out(clones, program.checkout, folder)
        command = shlex.split(f"{program.command} {run.arguments}".replace("HERE", str(HERE)))
        unfold = " ".join(f"--unfold {rank}" for rank in run.unfold)
        options = f"--mock-gpu {run.gpu}:{min(8, run.gpus)} --ranks {run.gpus} {unfold} {OPTIONS} --".split()
        log = Path(f"{run.name}.log").absolute()
        if rehearse([*options, *command], folder, log, program.variables | run.variables):
            print(f"{run.name} failed: see {log}")
            return
        log.unlink()
        result = json.loads((folder / "result" / summary.FILE).read_bytes())
        TRACED.mkdir(exist_ok=True)
        shutil.copy(folder / "result" / step_time.FILE, TRACED / f"{run.name}.json.xz")
        kept = {key: result[key] for key in ("memory", "substituted")}
        text = json.dumps(kept, indent=1).replace(f"{HERE.resolve().parents[1]}/", "")  # in names of lines
        (TRACED / f"{run.name}.json").write_text(text + "\n")
        print(f"{run.name} is traced")


def time_table(runs: Sequence[Run]) -> Iterator[str]:
    yield "| run | GPUs | published s | predicted s | interval | error | use | source | assumed |"
    yield "|---|---|---|---|---|---|---|---|---|"
    errors = []
    of_convolutions = []
    of_blind = []
    covered = 0
    for run in runs:
        step = predict(recordings(run.name), run.on_network(costs_of(run.gpu)), MODELS[run.gpu].peak_flops)
        error = step.seconds / run.step_seconds - 1
        if run.use == "judged":
            errors.append(abs(error))
            of_convolutions += [abs(error)] * (run.program == "convnet")
            of_blind += [abs(error)] * run.blind
            covered += step.low_seconds <= run.step_seconds <= step.high_seconds
        yield (
            f"| {run.name} | {run.gpus} x {run.gpu} | {run.step_seconds:.3g} | {step.seconds:.3g} "
            f"| {step.low_seconds:.3g} to {step.high_seconds:.3g} | {100 * error:+.1f} % "
            f"| {run.use}{', blind' * run.blind} | {run.source} | {run.assumed} |"
        )
    yield ""
    yield f"The {len(errors)} judged runs have {_errors(errors)}. The interval holds {covered} of them."
    yield f"The {len(of_convolutions)} convolutional networks among them have {_errors(of_convolutions)}."
    yield f"The {len(of_blind)} blind runs have {_errors(of_blind)}."
    if waiting := [f"`{run.name}`" for run in _table().runs if run not in read_runs()]:
        yield f"These runs have not been rehearsed yet, so their errors are not known: {', '.join(waiting)}."


def memory_table(runs: Sequence[Run]) -> Iterator[str]:
    yield "| run | kind | published GiB | predicted GiB | error | use |"
    yield "|---|---|---|---|---|---|"
    errors = []
    for run in runs:
        memory = json.loads((TRACED / f"{run.name}.json").read_bytes())["memory"]
        # What other processes hold on the GPU is not in torch's figures, which the sources give.
        foreign = sum(size for what, size in memory["peak_by_purpose"].items() if "other ranks" in what)
        for kind, published in (("reserved", run.reserved_gib), ("allocated", run.allocated_gib)):
            if published:
                predicted = (memory[f"{kind}_bytes"] - foreign) / GIB
                error = predicted / published - 1
                fitted = run.fitted not in ("", "sustained")  # That coefficient has no effect on memory.
                errors += [] if fitted else [abs(error)]
                figures = f"{published:.1f} | {predicted:.1f} | {100 * error:+.1f} %"
                yield f"| {run.name} | {kind} | {figures} | {'**fitted**' if fitted else 'judged'} |"
    yield ""
    yield f"The {len(errors)} judged runs have {_errors(errors)}."


def _errors(errors: Sequence[float]) -> str:
    percents = [100 * error for error in errors] or [0]
    return f"a mean error of {fmean(percents):.1f} %, and the largest is {max(percents):.1f} %"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--trace", type=Path, metavar="CLONES")
    parser.add_argument("--write", action="store_true")
    parser.add_argument("names", nargs="*", metavar="RUN")
    options = parser.parse_args()
    if options.trace:
        table = _table()
        runs = {run.name: run for run in table.runs}
        for name in options.names or [name for name in runs if runs[name] not in read_runs()]:
            trace(runs[name], table.programs[runs[name].program], options.trace.absolute())
        return
    timed = [run for run in read_runs() if run.tokens_per_s]
    for marker, lines in (("time", time_table(timed)), ("memory", memory_table(read_runs()))):
        text = "\n".join(lines)
        print(text, end="\n\n")
        if options.write:
            between = re.compile(rf"(?<=<!-- {marker} -->\n).*?(?=<!-- end -->)", re.DOTALL)
            PAGE.write_text(between.sub(f"{text}\n", PAGE.read_text(), count=1))


if __name__ == "__main__":
    main()
