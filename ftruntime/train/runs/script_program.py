"""Describes a script's code, data and initial weights, and compares them with a job's
(docs/checkpoints.md)."""

import ast
import contextlib
import os
import re
import shlex
import sys
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.checkpoints.inventory import READ_VARIABLE
from ftruntime.checkpoints.runs import Run, noted_weights
from ftruntime.observe import say
from ftruntime.protocol.description import CHOSEN_SEED, Program, differing, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import digested
from ftruntime.resume.experiment import digest, found_in
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.membership.own_code import is_own_module
from ftruntime.train.membership.sources import WRITTEN, given_settings, inputs_of, modules
from ftruntime.train.model.bucket_groups import local, sampled_elements
from ftruntime.train.model.layout import ReplicaLayout, dims_of
from ftruntime.train.model.replica_collectives import (
    Held,
    at_first_rank,
    distinct,
    distinct_each,
    of_first_rank,
    replica_digest,
)
from ftruntime.train.model.shards import ShardLayout, Shards
from ftruntime.train.state.buffers import Buffers
from ftruntime.train.state.objects import same
from ftruntime.train.state.trainee import TorchTrainee

from .script_settings import merged_settings

NEW_JOB: Final = "to begin another job, give another --folder, and share no --checkpoints or --store with it"
OTHER_DATA: Final = (
    "To train on other data, begin a job in another folder, perhaps with a checkpoint of this (--begin-with)"
)
OTHER_ORDER: Final = (
    "the data (its size, content, order or seed) is not the job's, and cannot change; with a ramp or "
    "Repeated, the order also depends on their settings, the replicas and the batch"
)
UNSEEDED: Final = (
    "If the script draws its data at random, set a seed before that, as with torch.manual_seed(0); "
    'config={"same_data": False} accepts data that differs'
)
WORLD_SIZE: Final = ("get_world_size", "world_size", "num_processes")  # of torch, Fabric and Accelerate
BOUND: Final = (("self", ast.ClassDef), ("cls", ast.ClassDef))  # parameters that no call gives
NUMBERS: Final = ("int", "float", "round", "str", "min", "max", "sqrt")  # these only return a value
OUTPUTS: Final = ("print", "debug", "info", "warning", "log", "add_scalar", "all_reduce")
# These are no code of the script, also if they are installed as editable.
FRAMEWORKS: Final = tuple(
    f"{name}/"
    for name in "torch torchtitan megatron transformers trl peft accelerate emulator conformance".split()
)
MOST_PARTS: Final = 64  # of a sketch, which keeps it at 4 kB
# These are secret, or say where a process runs, and so rightly differ between replicas.
UNSHARED_VARIABLE: Final = re.compile(
    r"^(FTHSDP|SLURM|TORCHELASTIC)_|TOKEN$|KEY|SECRET|PASSWORD|RANK|REPLICA|INDEX|ID$|HOST|NODE|ADDR|PORT|DEVICE"
    r"|SEED|WORLD|DIR|PATH|HOME"
)

_parts = WeakKeyDictionary[TorchTrainee, list[list[str]]]()  # so that the ranks agree on them only once


class ScriptProgram:
    """Fingerprints this script's code, data and initial weights (``own``), for comparison with the job's
    stored fingerprint (``of_job``). All ranks construct it together, before ``trainee`` loads any state.

    ``samples`` has hashes of some samples, and ``maker`` is the dataset or function that produces them.
    ``texts`` has this rank's source files.
    """

    def __init__(
        self, me: Environment, trainee: TorchTrainee, buffers: Buffers, samples: dict[str, str], maker: object
    ) -> None:
        self._me = me
        self._buffers = buffers
        sources, versions = modules()
        self.world_size_reader = partial(_world_size_reader, sources, isinstance(trainee.model, Shards))
        self.texts = texts = sources | given_settings(me.checkpoints)
        *of_ranks, trained = distinct_each(
            {name: "" for name, text in texts.items() if text == WRITTEN},
            {name: digest(text) for name, text in texts.items() if text != WRITTEN},
            buffers.digests(),
            _tensors(trainee),
            _trained_names(trainee),
        )
        written, files, constants, tensors = map(merged_settings, of_ranks)
        _parts[trainee] = _split(trained)
        main = getattr(sys.modules.get("__main__"), "__file__", None)
        own = Program(
            arguments=digested(shlex.join(sys.argv[1:])),
            versions=versions | {"the processor": _processor(trainee.device)},
            seed=torch.initial_seed(),
            draws=f"{zlib.crc32(_bytes(torch.get_rng_state())):08x}",
            data=samples,
            main=Path(main or "").name,
            variables=_variables(sources.values()),
            own_data=_is_own_code(maker),
            inputs={} if me.position else inputs_of(sources, me.checkpoints),
        )
        # Quantised parameters have no elements that could be sampled.
        params = [param for param in trainee.content.param_names if type(local(param)) is Tensor]
        self.own = replace(
            of_first_rank(own),
            files={name: text for name, text in files.items() if name not in written},
            constants=constants,
            weights=replica_digest(b"".join(_bytes(sampled_elements(param)) for param in params)),
            tensors=tensors,
            parts=tuple(_span(names) for names in parts_of(trainee)),
        )

    def edited_constants(self, of_job: Program | None) -> list[str]:
        """Return the names of the non-persistent buffers whose values differ between this script and the job.

        Returns [] if the script is unedited but has a different seed. The buffers may then differ only
        because they are drawn at random.
        """
        if of_job is None or not (self.own.edits(of_job) or self.own.seed == of_job.seed):
            return []
        return differing(self.own.constants, of_job.constants)

    @contextlib.contextmanager
    def keeping(self, constants: Collection[str]) -> Iterator[None]:
        """Preserve the values of the buffers named in ``constants`` while the block loads a state."""
        kept = {name: shard.clone() for name, shard in self._buffers.computed().items() if name in constants}
        yield
        loaded = self._buffers.computed()
        for name, shard in kept.items():
            if not same(shard, loaded[name]):
                loaded[name].copy_(shard)

    def announced(self, of_job: Program | None, joins: bool, same_layout: bool = True) -> Program:
        """Print how this script differs from the one that the job last ran, and return the fingerprint to
        store.

        If the process ``joins`` a run, its buffers are replaced by the job's. The returned fingerprint then
        has the job's buffer hashes instead of the script's.
        """
        own = self.own
        if of_job is None:
            return own
        tell = say if self._me.position == 0 else lambda line: None
        who = f"replica {self._me.replica}"
        other_weights = same_layout and own.weights != of_job.weights  # the digest depends on the shards
        if news := own.edits(of_job) + own.surroundings(of_job):
            unused = "; the weights that it makes are not used" if other_weights else ""
            tell(f"{who} differs from the job's last start: {'; '.join(news)}{unused}")
        elif self._me.replicas == 1 and own.seed == of_job.seed and other_weights:
            tell(f"{who} makes other initial weights than at the job's last start, and they are not used")
        own = replace(own, data=of_job.data | own.data)  # this start may have had time for fewer samples
        if not joins:
            return own
        if constants := differing(own.constants, of_job.constants):
            tell(f"{who} computes other values for buffer {some(constants)}, and gets the job's")
        return replace(own, constants=of_job.constants)

    def check_data(
        self, run: Run, order: str, advice: str, of_replicas: Mapping[int, Program], is_running: bool
    ) -> None:
        """Raise ConfigError if the dataset or its ``order`` differs from what ``run`` was trained on."""
        # Before runs had a program, the digest of the data was only kept as the end of the lineage's root.
        if not (
            run.program.order if run.program and run.program.order else run.config.initial_digest
        ).endswith(order):
            raise ConfigError(f"{OTHER_ORDER}. {advice}{OTHER_DATA}")
        if run.program is not None:
            self._refuse_other_data(run.program, of_replicas, is_running)

    def has_other_data(self, parent: Program, checkpoint: Path, order: str | None) -> bool:
        """Return whether a branch's ``parent`` is known to have had other samples, or another order."""
        if order and parent.order.strip("0") and not parent.order.endswith(order):
            return True  # zeros stand for any data
        replicas = at_first_rank(self._me.position, lambda: noted_weights(checkpoint.parent))
        varies = any(differing(one.data, parent.data) for one in replicas.values())  # by its augmentation
        return not varies and bool(differing(self.own.data, parent.data))

    def _refuse_other_data(
        self, of_job: Program, of_replicas: Mapping[int, Program], is_running: bool
    ) -> None:
        """Raise ConfigError if this script's sample hashes differ from the job's.

        If the job ``is_running``, the error lets the launcher restart the replica, because the fault may lie
        in this host's copy of the data alone. ``of_replicas`` has the hashes that each replica last
        published; they are used if the script may augment samples differently in each replica.
        """
        data = of_job.data
        varies = False
        if self.own.own_data and of_replicas:
            # The script may augment differently in each replica, unless two have shown that it does not.
            first, *others = of_replicas.values()
            varies = any(differing(first.data, other.data) for other in others)
            if varies or (is_running and not others):
                data = of_replicas.get(self._me.replica, Program()).data
        other = differing(self.own.data, data)
        if other and varies and is_running:  # the job has said at its start that its replicas differ
            if self._me.position == 0:
                say(f"replica {self._me.replica}: {other[0]} differs from its last start's. {UNSEEDED}")
        elif other:
            reason = (
                f"the data is not the job's, and cannot change: {other[0]} has other content. {OTHER_DATA}. "
                + UNSEEDED
            )
            raise ConfigError(reason) if is_running else MisfitError(reason)

    def refuse_other_job(self, of_job: Program, of_replicas: Mapping[int, Program]) -> None:
        """Raise MisfitError if the script deliberately starts from other weights than the existing job."""
        seeds = {program.seed for program in of_replicas.values()}
        has_new_seed = len(seeds) == 1 and self.own.seed not in seeds
        if has_new_seed and not self.own.edits(of_job):
            return  # all replicas get one seed from outside, as from the scheduler's id of the submission
        weights = [program.weights for program in of_replicas.values()]
        if self._is_other_job(of_job, len(set(weights)) == 1 if len(weights) > 1 else None):
            edits = "".join(f", and {edit}" for edit in self.own.edits(of_job))
            raise MisfitError(
                f"the script begins with other weights than the job in this folder{edits}: {NEW_JOB}; to "
                "continue this one there, add --begin-with and a checkpoint of it"
            )

    def _is_other_job(self, of_job: Program, replicas_agreed: bool | None) -> bool:
        """Return whether the script starts from other weights on purpose, as with another base model.

        Other weights show a purpose only if the script is seeded, because an unseeded script makes different
        weights in every process. The script counts as seeded if all replicas made the same weights
        (``replicas_agreed``). If that is unknown (None), it counts as seeded if its seed is the job's, or if
        both seeds look chosen by hand. It must then also have been edited.
        """
        own = self.own
        if own.weights == of_job.weights or own.upgrades(of_job):
            return False
        if own.seed == of_job.seed and own.draws != of_job.draws:
            return False  # new code draws random numbers before the model is made
        if replicas_agreed is not None:
            return replicas_agreed
        is_seeded = own.seed == of_job.seed or max(own.seed, of_job.seed) < CHOSEN_SEED
        return is_seeded and bool(own.edits(of_job))


def parts_of(trainee: TorchTrainee) -> list[list[str]]:
    """Split the names of all trained parameters into groups, whose gradients replicas summarise and compare
    separately (``loop/sketch.py``). All ranks of the replica must call it."""
    if trainee not in _parts:
        _parts[trainee] = _split(distinct(_trained_names(trainee)))
    return _parts[trainee]


def _trained_names(trainee: TorchTrainee) -> list[str]:
    names = trainee.content.param_names
    return sorted({names[piece.param] for group in trainee.groups for piece in group.pieces})


def _split(of_ranks: list[Held[list[str]]]) -> list[list[str]]:
    names = sorted({name for held in of_ranks for name in held.value})
    count = min(len(names), MOST_PARTS)
    return [names[len(names) * part // count : len(names) * (part + 1) // count] for part in range(count)]


def layout_of(trainee: TorchTrainee, layout: ReplicaLayout) -> str:
    """Return text that identifies the parallel layout: the mesh's dimensions, and a hash of every rank's
    parameter shards and gradient buckets. All ranks of the replica must call it."""
    names = trainee.content.param_names
    shards = [(name, _place_of(param)) for param, name in names.items()]
    buckets = [[names.get(piece.param) for piece in group.pieces] for group in trainee.stored_groups]
    digest = replica_digest(repr((shards, buckets, layout.batch_index)).encode())
    mesh = " x ".join(f"{dim.name}={len(dim.ranks)}" for dim in layout.dims)
    if isinstance(layout, ShardLayout):
        mesh = f"shards of {layout.batch_ranks} data ranks"
    return f"{mesh or 'one rank'} (placements {digest[:8]})"


def mesh_in(layout: str) -> str:
    """Return the part of a result of ``layout_of`` that names the mesh's axes, in their order."""
    return layout.partition(" (placements")[0]


def _place_of(tensor: Tensor) -> list[tuple[str, int, int]]:
    """Return (placement, number of shards, this rank's shard) for each mesh dimension sharding ``tensor``."""
    if not isinstance(tensor, DTensor):
        return []
    return [
        (
            f"{getattr(placement, 'dim', '')}/{getattr(placement, 'split_factor', 1)}",
            len(dim.ranks),
            dim.coordinate,
        )
        for placement, dim in zip(tensor.placements, dims_of(tensor.device_mesh), strict=True)
        if len(dim.ranks) > 1 and not placement.is_replicate()
    ]


def _tensors(trainee: TorchTrainee) -> dict[str, str]:
    """Return each state tensor's type, shape and sharding. Names differing only in digits share an entry."""
    alike: dict[str, dict[str, str]] = {}
    for part in trainee.content.parts:
        alike.setdefault(re.sub(r"\d+", "*", part.name), {})[part.name] = _described(part.tensor)
    found = {"the room for plain values": f"{len(trainee.content.values)} bytes"}
    for pattern, members in alike.items():
        name, text = next(iter(members.items()))
        if len(members) == 1:
            found[name] = text
        else:
            found[pattern] = f"{text} in the first of {len(members)} ({digest(repr(members).encode())})"
    return found


def _described(tensor: Tensor) -> str:
    """Return the type, shape and placement of ``tensor`` in words that are the same at every rank."""
    cuts = []
    if isinstance(tensor, DTensor):
        for placement, dim in zip(tensor.placements, dims_of(tensor.device_mesh), strict=True):
            if len(dim.ranks) > 1 and hasattr(placement, "dim"):
                ranks = f"{len(dim.ranks)} ranks that are {dim.ranks[1] - dim.ranks[0]} apart"
                cuts.append(f" cut along {placement.dim} over {ranks}")
    return f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}{' and'.join(cuts)}"


def _span(names: list[str]) -> str:
    return names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}"


def _bytes(tensor: Tensor) -> bytes:
    return tensor.cpu().view(torch.uint8).numpy().tobytes()


def _processor(device: torch.device) -> str:
    """Return the GPU's name or the CPU's instruction set, on which rounding and random numbers depend."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return torch.backends.cpu.get_cpu_capability() if device.type == "cpu" else device.type


def _world_size_reader(sources: Mapping[str, bytes], is_job: bool) -> str:
    """Return a line of the script's own files whose world size may reach a batch or a rate, or "" if one
    calls ``job_size``. The framework of a ``Job`` shards by that size, so there only arithmetic counts."""
    calls = (node for node, _ in _nodes_in(sources, rb"job_size") if isinstance(node, ast.Call))
    may_read = (node for node, _ in _nodes_in(sources, rb"(?i)world_size|num_processes"))
    if any(_name_of(c.func).endswith("job_size") for c in calls) or not any(map(_reads_world_size, may_read)):
        return ""
    files = dict(_nodes_in(sources, b""))  # only now, since parsing a large project takes seconds
    parents = {child: node for node in files for child in ast.iter_child_nodes(node)}
    loads = [node for node in files if not isinstance(getattr(node, "ctx", None), ast.Store)]
    uses, functions = defaultdict(list), defaultdict(list)
    for node in loads:
        uses[_name_of(node)].append(node)
        if isinstance(node, ast.FunctionDef):
            functions[getattr(parents[node] if node.name == "__init__" else node, "name", "")].append(node)
    followed: set[object] = set()
    harmless = ("mesh", "size") if is_job else ("mesh",)

    def scope_of(node: Any) -> Any:  # the function or the class around it, or None
        is_scope = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | None)
        return node if is_scope else scope_of(parents.get(node))

    def receivers(node: ast.AST, through_calls: bool) -> Sequence[ast.AST]:
        """Return what ``node`` is assigned to, also as a function's result, or the parameters for it."""
        parent = parents[node]
        match parents.get(parent) if isinstance(parent, ast.Tuple) else parent:
            case ast.Assign([names], ast.Tuple(parts)) if name := _unpacked(node, parts, names):
                return name
            case ast.Assign(targets):
                return [one for target in targets for one in getattr(target, "elts", [target])]
            case ast.AugAssign(target) | ast.AnnAssign(target):
                return [target]
            case ast.Return(result) if through_calls:
                takers = (getattr(parents.get(parents[u]), "targets", ()) for u in uses[scope_of(node).name])
                own = (_unpacked(node, getattr(result, "elts", []), one) for one in chain(*takers))
                return [*chain(*own)] or [ast.Name(scope_of(node).name)]
            case ast.Call(called, given) if through_calls and node is not called:
                known = functions[_name_of(called)]
                if isinstance(node, ast.keyword):
                    return [a for f in known for a in (*f.args.args, *f.args.kwonlyargs) if a.arg == node.arg]
                takes = ([a for a in f.args.args if (a.arg, type(parents[f])) not in BOUND] for f in known)
                return [a for one in takes for a, value in zip(one, given, strict=False) if value is node]
        return []

    def escapes(node: ast.AST, kind: str) -> bool:
        """Whether ``node``, a "size", a "result" of it or a "mesh", may reach more than output and meshes."""
        parent = parents[node]
        if kind == "mesh" and _name_of(parent) in ("size", "shape"):
            kind = "size"
        elif kind == "size" and isinstance(parent, ast.BinOp | ast.AugAssign):
            kind = "result"
        elif kind == "mesh" and node is getattr(parent, "slice", None):  # as in rows[mesh.get_rank()]
            return False
        if targets := receivers(node, kind in harmless):
            return any(escapes_from(target, kind) for target in targets)
        if isinstance(parent, ast.Call) and node is not parent.func and _name_of(parent.func) not in NUMBERS:
            if _name_of(parent.func) == "init_device_mesh":
                return escapes(parent, "mesh")
            is_output = _name_of(parent.func) in OUTPUTS and isinstance(parents[parent], ast.Expr)
            return not is_output and kind not in harmless
        is_part = isinstance(parent, ast.expr | ast.keyword) and not isinstance(parent, ast.NamedExpr)
        return escapes(parent, kind) if is_part else kind not in harmless

    def escapes_from(target: ast.AST, kind: str) -> bool:
        """Follow a local number in its function, and all else anywhere. Libraries may read ``args.lr``."""
        name, scope = getattr(target, "arg", _name_of(target)), scope_of(target)
        if not name or (key := (name, scope, type(target), kind)) in followed:
            return not name and kind not in harmless
        followed.add(key)
        inner = set(ast.walk(scope) if isinstance(scope, ast.FunctionDef) else ())
        is_open = any(isinstance(n, ast.Global | ast.Nonlocal) or _name_of(n) == "locals" for n in inner)
        is_local = inner and (isinstance(target, ast.arg) or not (is_open or kind in harmless))
        if kind not in harmless and not (isinstance(target, ast.Name) and (is_local or uses[name])):
            return True
        return any(escapes(node, kind) for node in uses[name] if node in inner or not is_local)

    reads = (node for node in loads if isinstance(node, ast.expr) and _reads_world_size(node))
    return next((f"line {node.lineno} of {files[node]}" for node in reads if escapes(node, "size")), "")


def _nodes_in(sources: Mapping[str, bytes], pattern: bytes) -> Iterator[tuple[ast.AST, str]]:
    for file, text in sources.items():
        if not file.startswith(FRAMEWORKS) and re.search(pattern, text):
            with contextlib.suppress(SyntaxError):  # it was edited since its import
                yield from ((node, file) for node in ast.walk(ast.parse(text)))


def _unpacked(node: ast.AST, parts: Sequence[ast.AST], target: ast.AST) -> list[ast.AST]:
    """Return the name that ``node`` gets in ``target = parts``, or nothing if they are not unpacked."""
    names = getattr(target, "elts", ())
    return [names[parts.index(node)]] if node in parts and len(names) == len(parts) else []


def _name_of(node: ast.AST) -> str:
    """Return the last name of a variable or an attribute, the one that an import renames, or ""."""
    if isinstance(node, ast.alias):
        return node.name if node.asname else ""
    return getattr(node, "id", "") or getattr(node, "attr", "")


def _reads_world_size(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        called = _name_of(node.func)
        is_lookup = called in ("get", "getenv") and node.args
        return called == "get_world_size" or bool(is_lookup and ast.unparse(node.args[0]) == "'WORLD_SIZE'")
    if isinstance(node, ast.Subscript):
        return ast.unparse(node.slice) == "'WORLD_SIZE'"
    return isinstance(node, ast.Attribute) and node.attr in WORLD_SIZE


def _variables(sources: Iterable[bytes]) -> dict[str, str]:
    """Return digests of the environment variables that ``sources`` read by name."""
    names = {name.decode() for text in sources for name in found_in(text, READ_VARIABLE)}
    shared = sorted(name for name in names if not UNSHARED_VARIABLE.search(name))
    return {name: digest(os.fsencode(os.environ.get(name, ""))) for name in shared}


def _is_own_code(maker: object) -> bool:
    """Return whether ``maker``, which makes the samples, is defined in the script's own files."""
    name = getattr(maker, "__module__", "")
    if is_own_module(name, getattr(sys.modules.get(name), "__file__", None)):
        return True
    inner = (
        getattr(maker, key, None) for key in ("dataset", "transform")
    )  # as of a Subset or an ImageFolder
    return any(_is_own_code(one) for one in inner if one is not None and one is not maker)
