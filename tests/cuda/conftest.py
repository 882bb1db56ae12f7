import pytest
import torch

from .stand_in import build


@pytest.fixture(scope="session")
def stand_in(tmp_path_factory):
    """The variables under which a process uses the stand-in."""
    if not (torch.version.cuda or "").startswith("13."):
        pytest.skip("needs a CUDA 13 build of torch")
    return build(tmp_path_factory.mktemp("stand_in"))


@pytest.fixture(params=["stand_in", "real_gpus"])
def gpus(request):
    """The variables for two GPUs. The run on real ones settles what the stand-in only assumes."""
    if request.param == "stand_in":
        return request.getfixturevalue("stand_in")
    require_gpus(request, 2)
    return {}


@pytest.fixture(params=["one_gpu"])
def gpu(request):
    """A GPU that computes, for a test in pytest's own process."""
    require_gpus(request, 1)
    return torch.device("cuda", 0)


def require_gpus(request, count):
    """Skip the test without so many GPUs. If ``-k`` has asked for them, fail, or pytest would exit with 0."""
    if (found := torch.cuda.device_count()) < count:
        reason = f"it needs {count} of this host's GPUs, and torch finds {found} (docs/gpus.md)"
        if request.param in request.config.option.keyword:
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
