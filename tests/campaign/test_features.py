"""The whole jobs of the conformance suite use every feature of the Trainer, and meet every hard situation."""

import inspect
import typing
from collections import Counter
from operator import attrgetter

import msgspec
import numpy as np
import pytest
import torch

from conformance._campaign import train
from conformance._campaign.faults import episodes
from conformance._campaign.jobs import JOBS
from conformance._campaign.plain import PlainLoop
from conformance._campaign.recipe import CHOICES, ObservedStep, Recipe
from conformance._shipped import test_whole_jobs as suite
from faultinject import JobShape
from faultinject._situations import Situation
from faultinject.check import check_fault
from ftruntime.protocol.config import SETTINGS, JobConfig
from ftruntime.train import Config, Trainer, feeds
from ftruntime.train.feeds.choose import unchecked_feed
from ftruntime.train.state.buffers import RULES
from ftruntime.train.state.plain_values import MARKED, PLAIN

NO_NUMBERS = "it changes only time, memory or messages"
FROM_THE_TRAINER = "the Trainer derives it from its arguments, the model or the launcher"
# What is in no job, and why.
UNUSED_ARGUMENTS = {
    "may_reset": "it only lifts a refusal; the campaign draws it with the habit unsaved",
    "within_replica": "it only lifts a refusal",
    "job": "it is only a name, which the launcher sets",
    "save_last": "every job saves its last step by default, and is checked for that",
}
UNUSED_SETTINGS = {
    **dict.fromkeys(
        """fan_out checkpoints_kept chain_limit trail commit_wait save_minutes slow_factor slow_seconds
        served_rounds ftar.chunk_bytes ftar.slots ftar.retries ftar.tier catch_up.donors catch_up.ranges
        catch_up.outstanding catch_up.tap_chunks catch_up.fruitless""".split(),
        NO_NUMBERS,
    ),
    **dict.fromkeys(
        """replicas ranks_per_replica job initial_digest samples_per_step scalars checkpoint_every origin.step
        origin.ledger origin.skips ftar.buckets microbatch stream_ends save_last replaces random_key
        revision""".split(),
        FROM_THE_TRAINER,
    ),
    "min_replicas": "it only makes the job wait, and two replicas are lost at once in every job",
    "checksum_every": "it has no effect",
    "catch_up.held_bytes": "it only shortens catch_up.window",
    "stragglers": "timing decides what it does; the simulator and tests/train check it",
    "prove": "it only refuses replicas; it is on in every job with a warm-up",
    "same_data": "it only refuses data",
}
UNUSED_WORDS = {
    "loader subset sharded": "other jobs have the same feed, with more features",
    "old_stream old_shards swap": "they only make a seek or a pause last seconds",
    "break edited_rate unsaved": "they end the job or a replica, and so leave the episodes out",
    "dropout noise": "the plain loop cannot repeat them; jobs with metrics compare their random numbers",
    "shrink_tp": "the campaign draws it",
    "warm nodes spare etcd torchrun none": "other launchers and stores, which the campaign draws",
    "ftar ftar_in_python ftar_interpreted": "FTAR is the default on GPUs, and has a suite of its own",
}


@pytest.fixture(scope="module")
def arguments(tmp_path_factory):
    """What each job's script gives to its Trainer. Only its layout and its device are left out."""
    with pytest.MonkeyPatch.context() as patch, torch.random.fork_rng(devices=[]):
        patch.chdir(tmp_path_factory.mktemp("jobs"))
        on_one_cpu = (msgspec.structs.replace(job, layout="single", cluster="local") for job in JOBS.values())
        return [train.Script(job, 0).arguments for job in on_one_cpu]


def test_every_argument_of_the_trainer_is_in_a_job(arguments):
    parameters = inspect.signature(Trainer).parameters
    used = {"model", *["mesh"] * any(job.layout == "tp" for job in JOBS.values())}
    for given in arguments:
        for name, value in given.items():
            is_empty = isinstance(value, dict | list | tuple) and not value
            if not is_empty and value != parameters[name].default:
                used.add(name)
    assert parameters.keys() - used == UNUSED_ARGUMENTS.keys()


def test_lists_and_dicts_are_given_where_an_argument_takes_them(arguments):
    assert {type(given["optimizer"]) for given in arguments} >= {list, torch.optim.AdamW}
    assert {type(given.get("accumulation")) for given in arguments} >= {int, dict}
    assert {type(given["lr"](0)) for given in arguments if given["lr"]} == {float, list}
    assert {rule for given in arguments for rule in (given["buffers"] or {}).values()} == set(RULES)


def subclasses(kind):
    return {each for child in kind.__subclasses__() for each in (child, *subclasses(child))}


def test_every_way_to_feed_data_is_in_a_job_with_each_kind_of_batch(arguments):
    data = [(given["data"], given["batch"] or "constant") for given in arguments]
    inner = [getattr(each, "dataset", None) for each, _ in data]
    inner += [part.dataset for each in inner for part in getattr(each, "datasets", ())]
    offered = {getattr(feeds, name) for name in feeds.__all__}
    offered -= {feeds.Batch, feeds.Feed, feeds.SampleError, feeds.Share, feeds.feed_of}
    assert offered <= {*map(type, inner), *(type(each) for each, _ in data)}
    found = {(type(unchecked_feed(each)), batch) for each, batch in data}
    shipped = {kind for kind in subclasses(feeds.Feed) if kind.__module__.startswith("ftruntime.")}
    wanted = {(kind, batch) for kind in shipped for batch in ("elastic", "constant")}
    assert wanted - found == {(feeds.RandomBatches, "elastic")}  # its draws do not depend on the batch


def kinds_in(value):
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return {type(value)}.union(*map(kinds_in, parts))


def test_every_kind_of_object_and_value_is_in_the_state_of_a_job():
    assert sum(job.has("state") for job in JOBS.values()) > len(JOBS) / 2
    with torch.random.fork_rng(devices=[]):
        plain = PlainLoop(Recipe(habit="state", schedule="plateau"))
    kinds = kinds_in(plain.objects)
    for number in range(3):
        plain.train(number, ObservedStep([[number]], 2), lambda optimizer: None)
        kinds |= kinds_in(plain.objects)
    assert kinds >= {*PLAIN, *MARKED, list, torch.Tensor, np.ndarray}
    assert any(issubclass(kind, torch.nn.Module) for kind in kinds)
    assert torch.optim.lr_scheduler.ReduceLROnPlateau in kinds


def flattened(config, prefix=""):
    for name, value in config.items():
        yield from flattened(value, f"{name}.") if isinstance(value, dict) else [(prefix + name, value)]


def choices_of(path):
    owner = JobConfig
    for name in path.split("."):
        owner = typing.get_type_hints(owner)[name]
    return set(typing.get_args(owner)) if typing.get_origin(owner) is typing.Literal else set()


def test_every_setting_that_changes_numbers_is_in_a_job_with_each_of_its_choices():
    """This includes both ways to catch up, on each device."""
    values = {
        path: set() for path in (*SETTINGS, *Config.__annotations__.keys() - JobConfig.__struct_fields__)
    }
    for job in JOBS.values():
        for path, value in flattened(job.config | {"batch": job.batch, "ftar.sums": job.sums}):
            values[path].add(value)
    unused = {path for path, given in values.items() if not given and not path.startswith("timeouts.")}
    assert unused == UNUSED_SETTINGS.keys()
    for path in SETTINGS.keys() - unused:
        assert values[path] | {attrgetter(path)(JobConfig())} >= choices_of(path), path
    modes = {(job.cluster, job.config.get("catch_up", {}).get("mode")) for job in JOBS.values()}
    assert modes >= {("gpu", None), ("gpu", "tap"), ("local", None), ("local", "zeros")}


def test_every_word_of_a_recipe_is_in_a_job():
    unused = {
        word
        for field, words in CHOICES.items()
        for word in words
        if not any(word in job.words(field) for job in JOBS.values())
    }
    assert unused == set(" ".join(UNUSED_WORDS).split())


@pytest.mark.parametrize("seed", range(3))
def test_the_jobs_on_each_device_must_meet_every_situation(seed):
    met = {"gpu": Counter(), "local": Counter()}
    for job in JOBS.values():
        assert job.replicas == 3
        faults, situations = episodes(job, seed)
        met[job.cluster].update(situations)
        for fault in faults:
            check_fault(fault, "a fault", JobShape(replicas=3, ranks_per_replica=job.ranks))
    assert met["gpu"].keys() == met["local"].keys() == set(Situation)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this host has a GPU")
def test_a_host_without_gpus_runs_every_job_once():
    assert sorted(suite.TestJobOnCpus.names() + suite.TestJobOnMockGpus.names()) == sorted(JOBS)
    assert suite.TestJobOnGpus.names() + suite.TestShardedJobOnGpus.names() == suite.TestJobOnMockGpus.names()
