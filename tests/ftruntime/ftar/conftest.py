"""Test settings for FTAR. Its kernels are interpreted (tests/conftest.py), and need Triton."""

import importlib.util
import os

collect_ignore_glob = []
if importlib.util.find_spec("triton") is None:
    collect_ignore_glob.append("test_*.py")  # pip install 'fthsdp[cuda]' brings it
else:
    import ftruntime.ftar.device.kernels

    wanted = os.environ["TRITON_INTERPRET"] == "1"
    assert wanted == ftruntime.ftar.device.kernels.INTERPRETED, "Triton was imported before tests/conftest.py"
