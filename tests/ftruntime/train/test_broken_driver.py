"""Which hosts may train on their CPUs when CUDA does not start. tests/cuda has the real error."""

import os

import pytest
import torch

from ftruntime.train import local_device
from ftruntime.train.model import _broken_driver
from ftruntime.train.model.accelerator import place_of

H100 = "pci:v000010DEd00002330sv000010DEsd000016C1bc03sc02i00\n"


def fail_to_start():
    raise RuntimeError("Error 802: system not yet initialized\nand a stack")


def deny(*arguments):
    raise PermissionError


@pytest.mark.parametrize(
    ("host", "fails"),
    [
        ("nvml", True),
        ("device", True),  # a container that cannot find the driver's libraries
        ("device CUDA_VISIBLE_DEVICES=0,1", True),
        ("device CUDA_VISIBLE_DEVICES=GPU-8932f937", True),
        ("pci libcuda", True),
        ("", False),
        ("libcuda CUDA_VISIBLE_DEVICES=0", False),
        ("pci", False),
        ("pci libcuda bound", False),  # a container that was given no GPU
        ("device cpu-build", False),
        ("device denied", False),
        ("device NVIDIA_VISIBLE_DEVICES=void", False),
        *((f"device CUDA_VISIBLE_DEVICES={value}", False) for value in ("", "-1", "9", "NoDevFiles")),
    ],
)
def test_only_a_host_with_gpus_that_nobody_has_hidden_fails(monkeypatch, tmp_path, host, fails):
    facts = host.split()
    (tmp_path / "gpu").mkdir()
    for fact, name in {"device": "nvidia0", "pci": "gpu/modalias", "bound": "gpu/driver"}.items():
        if fact in facts:
            (tmp_path / name).write_text(H100)
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", dict(fact.split("=") for fact in facts if "=" in fact))
        patch.setattr(os, "open", deny if "denied" in facts else os.open)
        patch.setattr(_broken_driver, "DEVICES", tmp_path)
        patch.setattr(_broken_driver, "PCI_DEVICES", tmp_path)
        patch.setattr(_broken_driver, "driver", lambda: "libcuda" in facts or None)
        patch.setattr(torch.backends.cuda, "is_built", lambda: "cpu-build" not in facts)
        patch.setattr(torch.cuda, "device_count", lambda: facts.count("nvml"))
        patch.setattr(torch.cuda, "is_available", lambda: False)
        patch.setattr(torch.cuda, "init", fail_to_start)
        if not fails:
            assert place_of(local_device()).on_cpu
            return
        for start in (local_device, lambda: place_of(torch.device("cpu"))):
            with pytest.raises(
                RuntimeError, match=r"802: system not yet initialized; .*CUDA_VISIBLE_DEVICES="
            ):
                start()
