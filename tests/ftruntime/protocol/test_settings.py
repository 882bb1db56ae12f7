"""Tests the declarations of settings, and what happens if two replicas differ in one."""

from operator import attrgetter
from typing import Literal, get_args, get_origin, get_type_hints

import msgspec
import pytest
from msgspec.structs import replace

from ftruntime.protocol.config import SETTINGS, Ftar, JobConfig, check
from ftruntime.protocol.description import Program, packed
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.setting import Scope
from tests.tools.explore.world import World

STEPS = 5
BASE = JobConfig(
    replicas=2,
    ranks_per_replica=1,
    streams=2,
    batch="constant",  # the microbatch has no effect on an elastic batch
    initial_digest="a",
    checkpoint_every=2,
    compare_every=3,
    commit_wait=0.0,
    ftar=Ftar(buckets=(64,), chunk_bytes=32, slots=4),
)
# Values that cannot be derived from the field's type.
OTHERS = {
    "catch_up.held_bytes": 128,  # less than two steps is refused
    "ftar.buckets": (128,),
    "origin.ledger": (8, 8),
    "origin.skips": (SampleRange(0, 8, 1),),
    "stream_ends": (99, 99),
    "save_minutes": 1.0,
}


def varied(config, path):
    """Return ``config`` with another value of the setting at ``path``."""
    table, _, name = path.rpartition(".")
    holder = getattr(config, table) if table else config
    value, hint = getattr(holder, name), get_type_hints(type(holder))[name]
    if path in OTHERS:
        value = OTHERS[path]
    elif get_origin(hint) is Literal:
        value = [choice for choice in get_args(hint) if choice != value][-1]
    elif value is None or isinstance(value, bool):
        value = not value
    else:
        value += "x" if isinstance(value, str) else 1
    changed = replace(holder, **{name: value})
    return replace(config, **{table: changed}) if table else changed


def start(world, replica, config):
    world.config = config
    world.start(replica)
    world.ranks[replica, 0].leader.session.description = packed({"config": config, "program": Program()})


def run(world, done=lambda: False):
    """Let everything happen in turns. The only timers that fire are those that hand a commit on."""
    for _ in range(10_000):
        actions = [action for action in world.actions() if action.kind != "timer" or action.name == "turn"]
        if done() or not actions:
            return
        for action in actions:
            if action in world.actions():
                world.do(action)
    raise AssertionError("the job does not come to rest")


def two_replicas(first, second, later=False):
    world = World(first)
    world.until = STEPS
    start(world, 0, first)
    if later:
        run(world)
    start(world, 1, second)
    run(world)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("path", SETTINGS)
def test_two_replicas_that_differ_in_a_setting_train_without_a_stall_or_one_exits_and_names_it(path):
    other = varied(BASE, path)
    for world in (two_replicas(BASE, other), two_replicas(other, BASE, later=True)):
        if SETTINGS[path].scope is Scope.OWN or getattr(BASE, path, 0) is None:
            assert not world.exits and world.head.end.step == STEPS and len(world.head.end.contributors) == 2
            continue
        ((replica, reason, restart),) = world.exits
        name = "initial parameters" if path == "initial_digest" else SETTINGS[path].argument or path
        assert (replica, restart) == (1, False) and name in reason


@pytest.mark.parametrize(("name", "one", "other"), [("save_last", True, False), ("save_minutes", 1.0, 2.0)])
def test_replicas_that_both_choose_a_setting_for_saves_must_agree(name, one, other):
    ((_, reason, _),) = two_replicas(replace(BASE, **{name: one}), replace(BASE, **{name: other})).exits
    assert name in reason


def test_a_replica_with_a_lower_number_yields_to_the_one_that_was_there():
    world = World(BASE)
    start(world, 1, BASE)
    run(world)
    start(world, 0, replace(BASE, compare_every=0, replaces="no job"))
    run(world)
    reason = "compare_every is 0 here and 3 in the job: give every replica the same value"
    assert world.exits == ((0, reason, True),)  # it reads the job's settings when it starts again


def test_the_value_of_a_replica_that_has_no_lease_binds_nobody():
    world = two_replicas(BASE, BASE)
    for replica in list(world.ranks):
        world.crash(replica[0])
    start(world, 1, replace(BASE, compare_every=0))
    run(world)
    assert not world.exits and world.head.incarnations[1][0] == 2


@pytest.mark.parametrize("path", SETTINGS)
def test_the_digest_covers_exactly_the_settings_that_are_declared_so(path):
    is_hashed = SETTINGS[path].scope is not Scope.OWN and not SETTINGS[path].unhashed
    assert (varied(BASE, path).digest() != BASE.digest()) == is_hashed


@pytest.mark.parametrize("path", [path for path, setting in SETTINGS.items() if setting.least is not None])
def test_a_count_below_its_declared_bound_is_named(path):
    values = msgspec.to_builtins(BASE)
    table, _, name = path.rpartition(".")
    (values[table] if table else values)[name] = SETTINGS[path].least - 1
    config = msgspec.convert(values, JobConfig)
    with pytest.raises(ConfigError, match=f"^{path} is {attrgetter(path)(config)}: it must"):
        check(config)
