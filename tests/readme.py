"""Reads the README's snippets, and holds its sample outputs to real ones.

``python -m tests.readme FILE`` compares the first sample with the output of the README's job in FILE.
"""

import difflib
import re
import sys
from pathlib import Path

README = Path(__file__).resolve().parents[1] / "README.md"
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.M | re.S)
# A terminal shows no lines of progress, and only a first run compiles.
PASSING = re.compile(r".* progress: |.*[Cc]ompiling")
# What depends on timing, on the machine, or on the extras that are installed.
VARYING = {
    r"^ *\d+ s  ": "",
    r"^step \d+  (?=recovery)": "",
    r"^(step  |replica \d+ ) +[\d#x. ]+$": r"\1",
    # The survivor may still commit the step of the first fault. The second then hits the recovering replica.
    r"; \d+ retr(y|ies)": "",
    r"\d+ recover(y|ies)|[\d,]+ samples|loaded their [\d,]+|in \d+ s": "N",
    r"[\d.,]+ [GM]iB of": "... of",
    r"the RDMA all-reduce": "RDMA",
    r"rehearsal-[\w-]+": "rehearsal",
}


def blocks(kind):
    return [body for found, body in FENCE.findall(README.read_text(encoding="utf-8")) if found == kind]


def commands():
    lines = (line for body in blocks("sh") for line in body.replace("\\\n", " ").splitlines())
    return [" ".join(line.removesuffix("&&").split()) for line in lines]


def _steady(lines):
    for line in lines:
        for varying, instead in VARYING.items():
            line = re.sub(varying, instead, line)
        yield line


def job_differences(output):
    """Return the lines in which the first sample differs from the job's ``output``, after pip's."""
    lines = output[max(0, output.find("Starting ")) :].splitlines()
    real = _steady(line for line in lines if not PASSING.match(line))
    # A recovery and the next fault may come at the same moment, and so in either order.
    compared = difflib.ndiff(sorted(set(_steady(blocks("text")[0].splitlines()))), sorted(set(real)))
    return [line for line in compared if line[0] in "+-"]


if __name__ == "__main__":
    if differences := job_differences(Path(sys.argv[1]).read_text(encoding="utf-8")):
        sys.exit("\n".join(["README.md (-) differs from its job's output (+):", *differences]))
