"""A spare copies the compile caches of hosts that train: which files, how many, and from whom."""

import gc
import os
import time
from threading import get_ident

import pytest

from ftruntime.launch.nodes import _liveness, compile_caches, node
from ftruntime.launch.nodes.compile_caches import CompileCaches, ReadPiece, cache_folders
from ftruntime.wire import Loop, PeerIdentity
from tests.ftruntime.stores.served import TOKEN
from tests.ftruntime.wire.pair import turn_until

from .test_nodes import Site, running


def put(root, name, content=b"x", age_s=100.0):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_bytes(content)
    os.utime(root / name, (time.time() - age_s,) * 2)


def files(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.fixture
def host(tmp_path):
    loop, made = Loop(), []

    def make(name, token=TOKEN):
        folders = {cache: tmp_path / name / cache for cache in ("inductor", "triton")}
        made.append(CompileCaches(loop, "127.0.0.1", token.encode(), PeerIdentity("node", "job"), folders))
        return made[-1]

    yield make
    for caches in made:
        caches.close()


def copy(spare, source):
    before = spare._source
    spare.copy_from(source.endpoint)
    turn_until(spare._loop, lambda: spare._source is not before and not spare._source.open, 30)


def test_a_spare_gets_the_finished_files_that_it_lacks_and_keeps_its_own(host, tmp_path, monkeypatch):
    monkeypatch.setattr(compile_caches, "PIECE_BYTES", 4)
    put(tmp_path / "a", "inductor/fx/graph", b"several pieces")
    put(tmp_path / "a", "inductor/fx/being-linked.so", age_s=-100.0)
    put(tmp_path / "a", "triton/key/kernel", b"theirs")
    put(tmp_path / "b", "triton/key/kernel", b"own")
    copy(host("b"), host("a"))
    assert files(tmp_path / "b") == {"inductor/fx/graph": b"several pieces", "triton/key/kernel": b"own"}


def test_the_limit_admits_the_newest_folders_whole_and_holds_over_all_copies(
    host, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("FTHSDP_COMPILE_CACHE_MB", "0.001")
    for name, age_s in (("old/kernel", 900), ("old/__grp__k", 800), ("new/kernel", 90), ("new/__grp__k", 80)):
        put(tmp_path / "a", f"triton/{name}", bytes(300), age_s)
    put(tmp_path / "c", "triton/other/kernel", bytes(300))
    put(tmp_path / "c", "triton/other/__grp__k", bytes(300))
    spare = host("b")
    copy(spare, host("a"))
    copy(spare, host("c"))
    assert set(files(tmp_path / "b/triton")) == {"new/kernel", "new/__grp__k", "other/kernel"}
    assert "raise FTHSDP_COMPILE_CACHE_MB" in capsys.readouterr().err


def test_machine_code_of_another_cpu_is_left_out(host, tmp_path):
    put(tmp_path / "a", "inductor/ab/kernel.so")
    put(tmp_path / "a", "inductor/ab/kernel.cpp")
    source = host("a")
    source._cpu = "another model"
    copy(host("b"), source)
    assert set(files(tmp_path / "b")) == {"inductor/ab/kernel.cpp"}


def test_a_file_that_shrinks_during_the_copy_leaves_nothing_behind(host, tmp_path, monkeypatch):
    put(tmp_path / "a", "inductor/graph", b"half")
    source = host("a")
    monkeypatch.setattr(source, "_listing", lambda request: [("inductor/graph", 8)])
    copy(host("b"), source)
    assert files(tmp_path / "b") == {}


@pytest.mark.parametrize("end", ["lost", "replaced"])
def test_a_copy_that_ends_within_a_file_leaves_nothing_behind(host, tmp_path, monkeypatch, request, end):
    gc.disable()  # the collector would end that copy too, at some time
    request.addfinalizer(gc.enable)
    put(tmp_path / "a", "inductor/graph")
    source, spare = host("a"), host("b")
    reply = source._reply
    monkeypatch.setattr(source, "_reply", lambda to, make: type(*make.args) is ReadPiece or reply(to, make))
    spare.copy_from(source.endpoint)
    turn_until(spare._loop, lambda: any(tmp_path.glob("b/*/.copy-*")), 30)
    if end == "lost":
        spare._source.lose("the source has died")
    else:
        monkeypatch.setattr(compile_caches, "SILENT_S", 0.0)
        copy(spare, host("c"))
    turn_until(spare._loop, lambda: not any(tmp_path.glob("b/*/*")), 10)


def test_a_nearly_full_disk_gets_nothing(host, tmp_path, monkeypatch):
    monkeypatch.setattr(compile_caches, "FREE_BYTES", 1 << 62)
    put(tmp_path / "a", "inductor/graph")
    copy(host("b"), host("a"))
    assert files(tmp_path / "b") == {}


def test_names_outside_the_caches_are_neither_served_nor_written(host, tmp_path, monkeypatch):
    put(tmp_path / "a", "inductor/graph")
    put(tmp_path / "a", "beside")
    source, spare = host("a"), host("b")
    for name in ("inductor/../beside", f"inductor/{tmp_path}/a/beside", "beside"):
        assert source._answer(ReadPiece(name, 0)).piece == b""
    monkeypatch.setattr(
        source, "_answer", lambda _: compile_caches.CacheAnswer([("inductor/../beside", 1)], b"x")
    )
    copy(spare, source)
    assert files(tmp_path / "b") == {}


def test_symbolic_links_within_a_cache_are_not_followed(host, tmp_path):
    put(tmp_path, "outside/private")
    put(tmp_path, "disk/graph")
    put(tmp_path / "a", "triton/key/kernel")
    (tmp_path / "a/inductor").symlink_to(tmp_path / "disk")  # the cache itself may be a link
    (tmp_path / "disk/link").symlink_to(tmp_path / "outside/private")
    (tmp_path / "b/triton").mkdir(parents=True)
    (tmp_path / "b/triton/key").symlink_to(tmp_path / "outside")
    os.utime(tmp_path / "a/triton/key/kernel", (0, 0))  # so it is copied last
    source = host("a")
    assert source._answer(ReadPiece("inductor/link", 0)).piece == b""
    copy(host("b"), source)
    assert (set(files(tmp_path / "b/inductor")), set(files(tmp_path / "outside"))) == ({"graph"}, {"private"})


def test_the_disk_is_not_touched_on_the_loop(host, tmp_path, monkeypatch):
    put(tmp_path / "a", "inductor/graph")
    put(tmp_path / "a", "inductor/.copy-of-a-killed-node")
    threads = set()
    for name in ("_listing", "_path"):
        method = getattr(CompileCaches, name)
        monkeypatch.setattr(
            CompileCaches, name, lambda *given, method=method: threads.add(get_ident()) or method(*given)
        )
    copy(host("b"), host("a"))
    assert set(files(tmp_path / "b")) == {"inductor/graph"} and threads and get_ident() not in threads


def test_a_node_with_another_token_gets_nothing(host, tmp_path):
    put(tmp_path / "a", "inductor/graph")
    spare = host("b", token=TOKEN + "x")
    spare.copy_from(host("a").endpoint)
    turn_until(spare._loop, lambda: "token" in spare._said, 30)
    assert files(tmp_path / "b") == {}


@pytest.mark.slow
def test_the_folders_are_those_of_torch(monkeypatch):
    from torch._inductor import codecache
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    folders = cache_folders({})
    assert (str(folders["inductor"]), str(folders["headers"])) == (default_cache_dir(), codecache._HEADER_DIR)


def test_an_idle_spare_gets_the_caches_of_every_stage_once_a_replica_commits(tmp_path, monkeypatch):
    folders = iter(tmp_path / name for name in "abcde")
    monkeypatch.setattr(node, "cache_folders", lambda: {"inductor": next(folders)})
    monkeypatch.setattr(_liveness, "SILENT_TICKS", 10**6)
    for name in "abcd":
        put(tmp_path / name, f"graph-of-{name}")
    with running(Site, tmp_path, monkeypatch, "abcde") as site:
        assert not site.pool._fleet.nodes["e"].copies
        site.view.commits = lambda replica, now: site.placed(replica) == "ccdd"
        copied = (tmp_path / "e").glob  # a file that is being copied may be renamed before it could be read
        turn_until(site.loop, lambda: {one.name for one in copied("*")} == {"graph-of-c", "graph-of-d"}, 30)
        assert [name for name, joined in site.pool._fleet.nodes.items() if joined.copies] == ["e"]
