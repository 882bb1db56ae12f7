"""The first pod of a job waits until the cluster's DNS knows its name."""

import contextlib
import socket
from types import SimpleNamespace

import click
import pytest

from ftruntime.launch import torchrun_options
from tests.processes import free_port

NAME = "job-node-0-0.job"
KUBEFLOW = {"PET_MASTER_ADDR": NAME, "PET_NODE_RANK": "0"}


@pytest.fixture
def pod(monkeypatch):
    """A pod with a virtual clock, whose DNS answers from ``known_at_s`` on."""
    pod = SimpleNamespace(now_s=0, known_at_s=35, said=[])

    def look_up(host, port):
        if pod.now_s < pod.known_at_s:
            raise socket.gaierror
        return [(socket.AF_INET, 0, 0, "", ("127.0.0.1", 0))]

    def sleep(seconds):
        pod.now_s += seconds

    def translate(variables, *words):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        with contextlib.ExitStack() as held:
            return torchrun_options.translate(["--nnodes=2", *words, __file__], [], [], held)

    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(torchrun_options, "_outer_address", lambda name, loopback: loopback)
    monkeypatch.setattr(torchrun_options, "time", SimpleNamespace(monotonic=lambda: pod.now_s, sleep=sleep))
    monkeypatch.setattr(torchrun_options, "say", pod.said.append)
    pod.translate = translate
    return pod


@pytest.mark.parametrize("job", ["TrainJob", "elastic PyTorchJob", "StatefulSet"])
def test_the_first_pod_says_that_it_waits_and_then_runs_the_launcher(pod, job):
    start = {
        "TrainJob": [KUBEFLOW],
        "elastic PyTorchJob": [{"PET_RDZV_ENDPOINT": f"{NAME}:{free_port()}", "PET_RDZV_BACKEND": "c10d"}],
        "StatefulSet": [{"KUBERNETES_SERVICE_HOST": "127.0.0.1"}, f"--master-addr={NAME}", "--node-rank=0"],
    }
    assert pod.translate(*start[job]).is_head and pod.now_s == pod.known_at_s
    (line,) = pod.said
    assert NAME in line


def test_another_pod_starts_its_node_at_once(pod):
    assert not pod.translate(KUBEFLOW | {"PET_NODE_RANK": "1"}).is_head and not (pod.now_s or pod.said)


@pytest.mark.parametrize(("variables", "waited_s"), [(KUBEFLOW, 120), ({}, 0)])
def test_a_wrong_name_is_refused_and_outside_a_pod_at_once(pod, variables, waited_s):
    pod.known_at_s = 1e9
    with pytest.raises(click.UsageError, match=f"{NAME}.*--master-addr"):
        pod.translate(variables, f"--master-addr={NAME}", "--node-rank=0")
    assert pod.now_s == waited_s
