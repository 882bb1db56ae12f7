"""A hook that imports the packages whose names a script may use, and prints its calls."""

import sys

import conformance.checker
import emulator
import faultinject


def prepare():
    assert emulator.__all__ and faultinject.KINDS and conformance.checker.check
    print("prepare", file=sys.stderr)


def enter(is_fork):
    print("enter", is_fork, file=sys.stderr)
