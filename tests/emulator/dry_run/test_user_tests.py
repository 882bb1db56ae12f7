"""Under ``fthsdp run``, a user's tests get a GPU's verdict, or are skipped and make the run NOT TESTED."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow
START = """
import io, os, unittest
import pytest, torch
import torch.distributed.checkpoint as dcp
from torch.testing import assert_close

def huge():
    return torch.randn(1 << 15, 1 << 15, device="cuda")
"""
JUDGED = """
IMAGES = torch.randn(4, 3, 224, 224)
ON_GPU = IMAGES.cuda()

def test_passed_flip():
    assert_close(ON_GPU.flip(2).cpu(), IMAGES.flip(2))

def test_failed_flip():
    assert torch.allclose(ON_GPU.flip(2), ON_GPU.flip(3))

def test_passed_layer():
    layer, x = torch.nn.Linear(1024, 1024), torch.randn(2, 1024)
    wanted = layer(x)
    assert layer.weight.std() > 0.01
    assert_close(layer.cuda()(x.cuda()).cpu(), wanted)

def test_passed_saves(tmp_path):
    torch.save(ON_GPU, file := io.BytesIO())
    assert_close(torch.load(io.BytesIO(file.getvalue())).cpu(), IMAGES)
    dcp.save({"x": ON_GPU}, checkpoint_id=tmp_path)
    dcp.load(loaded := {"x": torch.zeros_like(ON_GPU)}, checkpoint_id=tmp_path)
    assert_close(loaded["x"], ON_GPU)

def test_passed_shape_and_memory():
    assert (huge() @ huge()).shape == (1 << 15,) * 2 and torch.cuda.max_memory_allocated() > 12 << 30
"""
UNTESTED = """
@pytest.fixture(scope="module")
def mean():
    return huge().mean().item()

def test_skipped_right(mean):
    assert abs(mean) < 0.01

def test_skipped_wrong(mean):
    assert mean > 0.1

def test_skipped_copy():
    x = huge()
    assert_close(x.sum(0).cpu(), x.sum(1).cpu())

@pytest.mark.xfail(strict=True)
def test_skipped_expected_failure():
    assert torch.equal(huge()[0], huge()[1])

def test_skipped_child():
    import subprocess, sys
    code = "import torch; assert torch.ones(1 << 30, device='cuda').sum() == 1"
    subprocess.run([sys.executable, "-c", code], check=True)

def test_passed_afterwards():
    assert torch.ones(1 << 20, device="cuda").sum() == 1 << 20
"""
UNITTEST = """
class Test(unittest.TestCase):
    def test_large(self):
        torch.optim.SGD(torch.nn.Linear(1, 1).parameters())  # which never steps
        self.assertEqual(torch.ones(1 << 20, device="cuda").sum(), 1 << 20)

    def test_huge(self):
        self.assertLess(huge().mean().abs(), 0.01)
"""


def run(folder, source, *command):
    (folder / "test_own.py").write_text(START + source)
    words = [sys.executable, "-m", "fthsdp", "run", "--mock-gpu", "h100", "--", *command]
    # Under tox, pytest would write its cache outside the folder, which a dry run refuses.
    variables = {name: value for name, value in os.environ.items() if name != "TOX_ENV_DIR"}
    done = subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True, timeout=600)
    print(done.stdout, done.stderr)
    return done


@pytest.mark.parametrize(
    ("source", "command", "status", "count"),
    [(JUDGED, ["-m", "pytest"], 1, 5), (UNTESTED, ["pytest"], 3, 6)],
    ids=["judged", "untested"],
)
def test_each_test_of_pytest_has_the_verdict_in_its_name(tmp_path, source, command, status, count):
    done = run(tmp_path, source, *command, "-v", "--tb=line", "--junitxml=out/results.xml")
    assert f'tests="{count}"' in (tmp_path / "out/results.xml").read_text()
    lines = [line.split() for line in done.stdout.splitlines() if line.endswith("%]")]
    verdicts = {name.partition("::")[2]: verdict.lower() for name, verdict, *_ in lines}
    assert len(verdicts) == count and all(name.split("_")[1] == each for name, each in verdicts.items())
    assert done.returncode == status and ("NOT TESTED" in done.stderr) == (status == 3)


def test_unittest_skips_a_test_that_reads_placeholders(tmp_path):
    done = run(tmp_path, UNITTEST, "-m", "unittest")
    assert done.returncode == 3 and "OK (skipped=1)" in done.stdout + done.stderr
    assert "read by test_own.Test.test_huge," in done.stderr


def test_a_suite_that_reads_no_placeholder_passes_without_training(tmp_path):
    assert run(tmp_path, UNITTEST, "-m", "unittest", "-k", "large").returncode == 0
