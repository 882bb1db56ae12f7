"""Holds the mock against the lists of torch and transformers: ``python -m
tests.emulator.gpu.coverage_cases``."""

import ast
import inspect
from pathlib import Path

import pytest
import torch

from benchmarks.rehearsal.model_families import outcomes
from emulator.gpu import install
from emulator.gpu.models import MODELS
from emulator.gpu.own_errors import own_error
from emulator.gpu.timing.costs import costs_of

from .cases import run_cases


def case_the_mock_has_the_members_that_torchs_stubs_declare():
    stubs = ast.parse(Path(torch.__file__).with_name("_C").joinpath("__init__.pyi").read_text())
    classes = {node.name: node.body for node in stubs.body if isinstance(node, ast.ClassDef)}
    mocked = {
        "_CudaDeviceProperties": torch.cuda.get_device_properties(),
        "_CudaStreamBase": torch.cuda.Stream(),
        "_CudaEventBase": torch.cuda.Event(),
    }
    missing = [
        name
        for kind, instance in mocked.items()
        for node in classes[kind]
        if not hasattr(instance, name := node.target.id if isinstance(node, ast.AnnAssign) else node.name)
    ]
    assert missing == ["cuda_event"], missing  # a handle for native code


def case_each_gpus_clock_and_bus_give_its_bandwidth():
    for name, machine.model in MODELS.items():
        found = torch.cuda.get_device_properties()
        bytes_per_s = 2 * found.memory_clock_rate * 1e3 * found.memory_bus_width / 8
        assert bytes_per_s == pytest.approx(costs_of(name).peak.bytes_per_s, rel=1e-3)


def case_each_function_of_torch_cuda_without_arguments_works_or_is_refused_as_the_mocks_gap():
    blamed = {}
    for name in torch.cuda.__all__:
        if inspect.isfunction(function := getattr(torch.cuda, name, None)):
            if all(
                each.default is not each.empty for each in inspect.signature(function).parameters.values()
            ):
                try:
                    function()
                except ModuleNotFoundError:  # NVML's bindings are optional.
                    pass
                except Exception as error:
                    blamed |= {} if own_error(machine, error) else {name: error}
    assert not blamed, blamed


def case_mixtures_of_experts_and_gemma_train():
    found = list(outcomes(machine, ["qwen3_moe", "gpt_oss", "gemma3"]))
    assert {each.result for each in found} == {"answered"}, found


def case_every_family_of_causal_language_models_trains():
    found = list(outcomes(machine))
    others = [each for each in found if each.result != "answered"]
    assert len(others) <= 0.05 * len(found) and all(each.result != "lost" for each in others), others


if __name__ == "__main__":
    machine = install("h100")
    run_cases(globals())
