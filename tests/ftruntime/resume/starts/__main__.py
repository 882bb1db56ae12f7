"""python -m tests.ftruntime.resume.starts --minutes 10"""

import argparse
import importlib
import itertools
import sys

from .search import search

parser = argparse.ArgumentParser(description="Search for starts that take a wrong job, or miss their own.")
parser.add_argument("--minutes", type=float, default=1.0)
parser.add_argument("--seed", type=int, default=0, help="of the first story")
parser.add_argument("--real", action="store_true", help="run real Trainers, which is a hundred times slower")
given = parser.parse_args()
kind = importlib.import_module(".real" if given.real else ".stand_in", __package__)
counts, findings = search(kind, itertools.count(given.seed), 60 * given.minutes)
for problem, story in findings.items():
    print(f"{problem}, with {story}\n")
print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
sys.exit(bool(findings))
