import pytest
import torch

from .stand_in import build


@pytest.fixture(scope="session")
def stand_in(tmp_path_factory):
    """The variables under which a process uses the stand-in."""
    if not (torch.version.cuda or "").startswith("13."):
        pytest.skip("needs a CUDA 13 build: .ci/cuda")
    return build(tmp_path_factory.mktemp("stand_in"))


@pytest.fixture(params=["stand_in", "real_gpus"])
def gpus(request):
    """The variables for two GPUs. The run on real ones settles what the stand-in only assumes."""
    if request.param == "stand_in":
        return request.getfixturevalue("stand_in")
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    return {}
