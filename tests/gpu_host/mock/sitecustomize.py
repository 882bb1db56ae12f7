"""With this folder on PYTHONPATH, every process that imports torch finds eight mock GPUs that compute."""

import sys

from ftruntime.after_import import when_imported


def install_gpus():
    from emulator.gpu import install

    machine = install("h100:8", compute_bytes=1 << 62, eager=True)
    when_imported("ftruntime.ftar.backends", lambda: install_ftar(machine))


def install_ftar(machine):
    from emulator.rehearsal.mock_ftar import MockPlatform

    sys.modules["ftruntime.ftar.backends"].platform = MockPlatform(machine)


when_imported("torch", install_gpus)
