"""A hook that imports the packages whose names a script may use, and prints its calls."""

import sys

import conformance.broken
import emulator
import faultinject


def prepare():
    assert emulator.__doc__ and faultinject.KINDS and conformance.broken.Broken
    print("prepare", file=sys.stderr)


def enter(is_fork):
    print("enter", is_fork, file=sys.stderr)
