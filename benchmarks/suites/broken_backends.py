"""Prints the table of broken back ends: which test catches each, and how long that test takes.

python -m benchmarks.suites.broken_backends [stores samples ...]
"""

import re
import sys
import tempfile

from conformance.suite import GUARANTEES
from tests.conformance.mutants import FILES, name_of, run_file


def main(kinds: list[str]) -> int:
    files = {file.stem.removeprefix("broken_"): file for file in FILES}
    if unknown := set(kinds) - files.keys():
        sys.exit(f"there is no {unknown.pop()!r}: choose from {', '.join(files)}")
    print("| kind | fault | guarantee | test | seconds | similar report |\n|---|---|---|---|---|---|")
    survivors = 0
    for kind in kinds or files:
        with tempfile.TemporaryDirectory() as folder:
            found = run_file(files[kind], folder)[1]
        for mutant, checks in found.items():
            if not mutant.fails:
                continue
            check = min((c for c in checks if c.outcome == "failed"), key=lambda c: c.seconds, default=None)
            survivors += check is None
            fault = " ".join(re.findall(r"[A-Z][a-z]*|\d+", mutant.__name__)[1:]).lower()
            caught = "SURVIVED | |"
            if check is not None:
                test = " ".join(name_of(check).split("_")[2:])
                caught = f"{GUARANTEES[check.guarantee]} | {test} | {check.seconds:.2f}"
            report = getattr(mutant, "report", "")
            link = report and f"[{report}](https://github.com/{report.replace('#', '/issues/')})"
            print(f"| {kind} | {fault} | {caught} | {link} |", flush=True)
    return int(survivors > 0)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
