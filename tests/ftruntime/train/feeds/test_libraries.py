"""Each loader that the manual names trains the rows of its plain loop. ``.ci/loaders`` installs them."""

from functools import partial
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ["litdata", "streaming", "webdataset"])):
    pytest.skip("needs the libraries of .ci/loaders", allow_module_level=True)

from fthsdp import ConfigError
from ftruntime.protocol.config import Origin
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.library_loaders import loader, write
from tests.ftruntime.train.feeds.stream_jobs import RANK_ROWS, assert_as_plain_loop, output, train

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rows")
    for ranks in (1, 2):
        write(folder, ranks * RANK_ROWS)
    return folder


@pytest.mark.parametrize("has_group", [False, True], ids=["no_group", "group"])
@pytest.mark.parametrize("workers", [0, 2], ids="workers{}".format)
@pytest.mark.parametrize("ranks", [1, 2], ids="ranks{}".format)
@pytest.mark.parametrize("name", ["datasets", "litdata", "mosaic", "webdataset", "torchdata"])
def test_a_loader_with_its_defaults_trains_as_its_plain_loop(
    name, ranks, workers, has_group, files, tmp_path
):
    if name == "webdataset" and ranks > 1:
        with pytest.raises(ConfigError, match=r"nodesplitter=webdataset\.split_by_node"):
            train(partial(loader, name, workers, files), ranks, has_group, tmp_path)
        name, tmp_path = "webdataset+split", tmp_path / "remedy"
        tmp_path.mkdir()
    assert_as_plain_loop(*train(partial(loader, name, workers, files), ranks, has_group, tmp_path))
    assert "does not restore" not in output(tmp_path)


@pytest.mark.parametrize(
    ("name", "workers"),
    [
        ("datasets+shuffle+split", 0),
        ("litdata+shuffle", 0),
        ("litdata+shuffle", 2),
        ("litdata+shuffle+combined", 0),
        ("litdata+DataLoader", 0),
        ("mosaic+shuffle", 2),
        ("mosaic+shuffle+DataLoader", 0),
        ("webdataset+shuffle+unsplit", 0),
    ],
)
def test_a_loader_with_common_options_trains_as_its_plain_loop(name, workers, files, tmp_path):
    assert_as_plain_loop(*train(partial(loader, name, workers, files), 2, False, tmp_path))


def test_shards_that_litdata_would_split_again_are_refused(files, tmp_path):
    with pytest.raises(ConfigError, match="without Sharded"):
        train(partial(loader, "litdata+Sharded", 0, files), 2, False, tmp_path)


def test_a_stored_job_that_has_only_the_first_share_continues_with_a_warning(files, monkeypatch, capfd):
    monkeypatch.setenv("WORLD_SIZE", "2")
    stored = {"state": {"shards": 2, "batch": 2, "stride": 2}, "config": {"origin": Origin(1, (4,))}}
    job = FedJob(partial(loader, "litdata", 0, files, RANK_ROWS), 1, 2, **stored)
    assert job.run(1).values("id") == [4, 5, 6, 7] and "begin a new job" in capfd.readouterr().err
