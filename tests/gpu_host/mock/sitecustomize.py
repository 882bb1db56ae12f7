"""With this folder on PYTHONPATH, every process that imports torch finds eight mock GPUs that compute."""

import sys

from ftruntime.system.after_import import when_imported


def load(name):
    """Import a module under its private name, since the forks of a crash test forget the public one."""
    from ftruntime.launch.hook import private_names

    return private_names().load(name)


def install_gpus():
    machine = load("emulator.gpu").install("h100:8", compute_bytes=1 << 62, eager=True)
    when_imported("ftruntime.ftar.backends", lambda: install_ftar(machine))


def install_ftar(machine):
    platform = load("emulator.dry_run.mock_ftar").MockPlatform(machine)
    sys.modules["ftruntime.ftar.backends"].platform = platform


when_imported("torch", install_gpus)
