"""Implements the generic kernel that runs any torch operator on a mock GPU.

The operator's meta kernel checks the arguments and gives the output shapes, and ``refusals.py`` adds CUDA's
own checks. If all tensors are small enough to hold real data, the CPU computes the outputs. Otherwise the
computation is skipped, and small outputs are filled with placeholder values.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.flop_counter import flop_registry

from ..timing.work import Work
from . import placeholders, refusals, witnesses, workloads
from .calls import Call, leaves, map_tensors
from .cpu_kernels import cpu_kernel, meta_kernel
from .machine import Access, Machine, PlainTorch, Unsupported, host_view, spread_invented
from .places import program_place
from .streams import Action, Stream

MAX_SIGNATURES = 2048  # cached for each operator
TAKES_HOST_TENSORS = re.compile(r"index$|_index_put_impl_|_ctc_loss|_scaled_dot|bernoulli_")
FLOATS_DECIDE_SHAPES = re.compile(r"range|upsample")
KEEPS_A_CONSTANT = re.compile(r"(all|any|a?max|a?min|fill_|zero_|cat|tril|triu|flip|roll)$")
FILLS = ("fill_", "zero_", "normal_", "uniform_")
FUSED_OPTIMIZERS = ("_fused_adam_", "_fused_adamw_", "_fused_sgd_", "_fused_adagrad_")
ELEMENTWISE = ("fill_", "zero_", "masked_fill_", *FUSED_OPTIMIZERS)  # although torch has not tagged them so
GIVES_INDICES = re.compile(r"(topk|sort|multinomial)$")
CHOOSES = ("topk", "argmax", "max")  # A router chooses its experts with one of these.
MOST_EXPERTS = 1024  # A wider choice is one among words or classes.


class Shapes(NamedTuple):
    """Holds what can be inferred from an operator call's shapes alone: its outputs and mutated arguments as
    meta tensors, its ``work`` for the timing model, and its FLOPs for MFU."""

    result: Any
    written: list[Tensor]
    work: Work
    model_flops: int


class Kernel:
    """Runs the operator ``op`` on a mock GPU. The dispatcher calls it when an argument is on one."""

    def __init__(self, machine: Machine, op: Any) -> None:
        self._machine, self._op, self._name = machine, op, op._opname
        arguments, tags = op._schema.arguments, op.tags
        self._names = [argument.name for argument in arguments]
        self._written = {a.name for a in arguments if a.alias_info and a.alias_info.is_write}
        self._overwrites = any(argument.is_out for argument in arguments) or self._name in FILLS
        aliases = {frozenset(a.alias_info.before_set): a.name for a in arguments if a.alias_info}
        self._returned = [
            aliases[frozenset(r.alias_info.before_set)] for r in op._schema.returns if r.alias_info
        ]
        self._random = torch.Tag.nondeterministic_seeded in tags or "generator" in self._names
        self._reads_values = torch.Tag.data_dependent_output in tags
        self._dynamic = torch.Tag.dynamic_output_shape in tags
        self._keeps_constant = torch.Tag.pointwise in tags or bool(KEEPS_A_CONSTANT.match(self._name))
        self._with_floats = bool(FLOATS_DECIDE_SHAPES.search(self._name))
        self._pointwise = torch.Tag.pointwise in tags
        self._needs_own_memory = self._name.removesuffix("_") in refusals.NEED_OWN_MEMORY
        self._tensor_positions = [at for at, a in enumerate(arguments) if str(a.type) == "Tensor"]
        self._takes_no_numbers = self._pointwise and not torch._C._should_allow_numbers_as_tensors(self._name)
        self._cpu = cpu_kernel(op)
        self._foreign = op.namespace != "aten"
        self._shapes: dict[Any, Shapes | None] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        with self._machine.lock, PlainTorch():
            if self._takes_no_numbers:
                args = self._with_tensors(args)
            if self._name == "index":  # As on CUDA, a mask becomes indices, for which the host waits.
                refusals.check_masks(*args)
                args = args[0], [index for given in args[1] for index in _without_mask(given)]
            named = dict(zip(self._names, args, strict=False), **kwargs)
            result = self._launch(Call(args, kwargs), named)
        if not self._returned:
            return result
        returned = tuple(named[name] for name in self._returned)
        return returned if len(returned) > 1 else returned[0]

    def _with_tensors(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Convert scalars that the dispatcher has unwrapped, like the 5 in ``x % 5``, back into tensors."""
        given = list(args)
        for at in self._tensor_positions:
            if at < len(args) and isinstance(args[at], int | float | complex):
                tensor = next(arg for arg in args if isinstance(arg, Tensor))
                given[at] = torch.tensor(args[at], dtype=torch.result_type(tensor, args[at]), device="cpu")
        return tuple(given)

    def _launch(self, call: Call, named: dict[str, Any]) -> Any:
        machine = self._machine
        read, written = self._tensors(named)
        device = self._device(read + written, named)
        stream = machine.backend.current_stream(device.index)
        refusals.check_numbers(self._name, named)
        refusals.check_capability(self._name, machine.model)
        self._check_overlap(named, read, written)
        shapes = self._cached_shapes(call, named, read + written)
        if shapes is None:
            return self._run_at_once(call, named, device, stream)
        for tensor, meta in zip(written, shapes.written, strict=True):
            if tensor.shape != meta.shape:  # An ``out`` argument is resized, and may then overlap an input.
                self._check_overlap(named, read, [tensor.resize_(meta.shape)])
        result = None if self._returned else map_tensors(partial(_like, device=device), shapes.result)
        made = [leaf for leaf in leaves(result) if isinstance(leaf, Tensor)]
        accesses = self._accesses(read, written + made)
        # A CUDA graph adds its operations to the machine's at each replay.
        (machine.capturing(stream) or machine).flops += shapes.work.flops
        checks = list(self._index_checks(named))
        action: Action | None
        computable = all(access.has_values for access in accesses) and not (self._foreign and not self._cpu)
        if self._routes(named, accesses):
            machine.skipped += 1
            action = self._route(named, accesses)
        elif computable:
            machine.computed += 1
            targets = leaves(map_tensors(host_view, result))
            action = partial(self._compute, call.on("cpu", _argument), targets, self._seeds(named, device))
        else:
            machine.skipped += 1
            machine.on_skip(self._name)
            action = self._skip(call, named, accesses)
            for _, block, writes in accesses:
                if block is not None:
                    block.invented |= writes
        if workloads.PACKED_ATTENTION.match(self._name):
            machine.substitute("varlen_attn", workloads.HOW_PACKED)
        machine.count_flops(shapes.model_flops)
        work = workloads.as_configured(shapes.work, machine.model)
        if (
            machine.model.before_ampere
            and shapes.model_flops
            and any(t.dtype == torch.bfloat16 for t in read)
        ):
            machine.warn(
                f"the {machine.model.name} has no bfloat16, which torch emulates at best: use float16"
            )
            work = work._replace(kind="product_32")
        machine.enqueue(self._name, stream, accesses, work)
        if self._name in ("fill_", "zero_") and not read:  # It forgets what the block held before.
            _mark_exact(accesses[0])
        if actions := checks + ([action] if action else []):
            machine.submit(stream, lambda: [each() for each in actions])
        if machine.has_witnesses and not computable and witnesses.is_wanted(machine, accesses):
            for action in self._follow(call, written + made):
                machine.submit(stream, action)
        return result

    def _follow(self, call: Call, targets: list[Tensor]) -> Iterator[Action]:
        """Yield the actions that compute the witnesses of a skipped call, and its small results."""
        machine = self._machine
        if self._cpu is None or self._random or not (self._pointwise or self._name in ELEMENTWISE):
            for target in targets if self._written else ():
                if block := machine.access(target).block:
                    block.missed_writes += 1  # also if it has values, which have not changed as they should
        elif self._name in FUSED_OPTIMIZERS:
            for at, param in enumerate(call.args[0]):
                args = tuple(arg[at : at + 1] if type(arg) is list else arg for arg in call.args)
                _, own = self._tensors(dict(zip(self._names, args, strict=False)))
                own = [tensor for tensor in own if tensor.shape == param.shape]
                yield from witnesses.follow(machine, self._cpu, Call(args, call.kwargs), own, False)
        elif targets:
            read = {arg.data_ptr() for arg in call.args if isinstance(arg, Tensor)}
            overwrites = self._name in FILLS or targets[0].data_ptr() not in read
            yield from witnesses.follow(machine, self._cpu, call, targets, overwrites)

    def _check_overlap(self, named: dict[str, Any], read: list[Tensor], written: list[Tensor]) -> None:
        if self._pointwise or self._needs_own_memory:
            for target, source in itertools.product(written, read):
                if source is named.get("value") and self._name.startswith("index_fill"):
                    continue  # it is read as a number, before anything is written
                updated = source is named.get("self") and self._name in refusals.UPDATE_SELF
                refusals.check_overlap(target, source, same_is_safe=self._pointwise or updated)

    def _accesses(self, read: list[Tensor], written: list[Tensor]) -> list[Access]:
        """Return one ``Access`` for each tensor that the operator reads or writes.

        An output counts as holding real values only if all inputs hold them. It must also have at most twice
        as many elements as all inputs together: a larger broadcast, such as a mask, is too large to compute.
        """
        inputs = [self._machine.access(tensor) for tensor in read]
        exact = all(access.exact for access in inputs)
        most = 2 * sum(tensor.numel() for tensor in read) if read else math.inf
        return inputs + [self._machine.access(t, True, exact and t.numel() <= most) for t in written]

    def _index_checks(self, named: dict[str, Any]) -> Iterator[Action]:
        """Yield a range check for each argument that holds indices, unless those are placeholders."""
        for allowed in refusals.index_ranges(self._op, named):
            access = self._machine.access(allowed.indices)
            if access.block is None or not access.block.invented:
                indices = _argument(access.tensor) if access.has_values else self._one_element(access.tensor)
                on_host = allowed._replace(indices=indices)
                yield partial(refusals.check_indices, self._name, on_host, program_place())

    def _one_element(self, tensor: Tensor) -> Tensor:
        return self._readable(tensor)[(slice(1),) * tensor.ndim].clone()

    def _tensors(self, named: dict[str, Any]) -> tuple[list[Tensor], list[Tensor]]:
        read: list[Tensor] = []
        written: list[Tensor] = []
        for name, value in named.items():
            into = written if name in self._written else read
            if isinstance(value, Tensor):
                into.append(value)
            elif type(value) is list:
                into += [item for item in value if isinstance(item, Tensor)]
        return read, written

    def _device(self, tensors: list[Tensor], named: dict[str, Any]) -> torch.device:
        devices = {t.device for t in tensors if t.is_cuda or (t.ndim and t.numel())}
        if len(devices) > 1 and TAKES_HOST_TENSORS.match(self._name) and next(iter(named.values())).is_cuda:
            devices.discard(torch.device("cpu"))
        if len(devices) > 1:
            found = " and ".join(sorted(map(str, devices)))
            raise RuntimeError(f"Expected all tensors to be on the same device, but {self._name} got {found}")
        return devices.pop() if devices else torch.empty(0, device=named.get("device", "cuda")).device

    # -- shapes --------------------------------------------------------------------------------

    def _cached_shapes(self, call: Call, named: dict[str, Any], tensors: list[Tensor]) -> Shapes | None:
        """Validate the call and return its cached result shapes, or None if it must be run to find them."""
        if self._reads_values:
            return None
        signature = call.signature(self._with_floats)
        if signature not in self._shapes:
            if len(self._shapes) >= MAX_SIGNATURES:
                self._shapes.clear()
            try:
                shapes = self._infer(call.on("meta", partial(_like, device="meta")))
            except Exception as error:
                refusals.check_arguments(self._op, named, None)
                no_meta_kernel = "meta" in str(error).lower()
                if self._dynamic or no_meta_kernel or (self._foreign and self._cpu):
                    self._shapes[signature] = None
                elif not all(self._machine.access(tensor).has_values for tensor in tensors):
                    if isinstance(error, AssertionError | ValueError):  # torch's kernels raise neither
                        raise RuntimeError(*error.args) from None
                    raise
            else:
                refusals.check_arguments(self._op, named, shapes.result)
                if self._cpu is not None and not self._random:
                    refusals.check_types_on_cpu(self._op, self._cpu, call)
                self._shapes[signature] = shapes
        return self._shapes.get(signature)  # for bad arguments, the CPU kernel has the familiar message

    def _infer(self, call: Call) -> Shapes:
        result = call.apply(meta_kernel(self._op))
        named = dict(zip(self._names, call.args, strict=False), **call.kwargs)
        read, written = self._tensors(named)
        count = flop_registry.get(self._op.overloadpacket) if self._foreign else None
        flops = call.apply(partial(count, out_val=result)) if count else 0
        made = [] if self._returned else [leaf for leaf in leaves(result) if isinstance(leaf, Tensor)]
        if self._foreign:
            work, model_flops = workloads.foreign_work(self._op.name(), read, written + made, flops)
        else:
            work, model_flops = workloads.describe(self._name, named, read, written + made)
        return Shapes(result, written, work, model_flops)

    # -- values --------------------------------------------------------------------------------

    def _seeds(self, named: dict[str, Any], device: torch.device) -> list[int]:
        """Advance the GPU's generator and return its seed and offset, or [] if the operator is not random."""
        if not self._random:
            return []
        generator = named.get("generator") or torch.cuda.default_generators[device.index]
        if generator.device.type != "cuda":
            raise RuntimeError(f"Expected a 'cuda' device type for generator but found '{generator.device}'")
        generator.set_offset(generator.get_offset() + 4)
        return [generator.initial_seed(), generator.get_offset()]

    def _on_cpu(self, call: Call, seeds: list[int]) -> Any:
        if self._cpu is None:
            lacks = "neither a meta nor a CPU kernel" if self._foreign else "no CPU kernel"
            raise Unsupported(f"the operator {self._op}, which has {lacks},")
        if not seeds:
            return call.apply(self._cpu)
        before = torch.default_generator.get_state()
        torch.default_generator.manual_seed(hash(tuple(seeds)))
        seeds[1] += 1 << 32  # each replay of a CUDA graph draws other numbers
        try:
            return call.apply(self._cpu)
        finally:
            torch.default_generator.set_state(before)

    def _compute(self, call: Call, targets: list[Any], seeds: list[int]) -> None:
        for target, value in zip(targets, leaves(self._on_cpu(call, seeds)), strict=False):
            # Some results that only the backward kernel reads are empty on one of the devices.
            if isinstance(target, Tensor) and value is not None and value.numel() == target.numel():
                target.copy_(value if value.shape == target.shape else value.reshape(target.shape))

    def _run_at_once(self, call: Call, named: dict[str, Any], device: torch.device, stream: Stream) -> Any:
        """Compute a call now, because its results' shapes depend on values. On a GPU the host waits too."""
        machine = self._machine
        read, written = self._tensors(named)
        accesses = [machine.access(tensor) for tensor in read + written]
        machine.enqueue(self._name, stream, accesses, self._work_of_inputs(named, read + written))
        machine.sync_stream(stream)
        if self._dynamic and not all(access.exact for access in accesses):
            machine.substitute(f"the size of the result of {self._name}", "it followed from placeholders")
        copies = {id(tensor): self._readable(tensor).clone() for tensor in written}
        on_cpu = call.on("cpu", lambda t: copies[id(t)] if id(t) in copies else self._stand_in(t))
        result = self._on_cpu(on_cpu, self._seeds(named, device))
        with machine.recorder.as_one_kernel(self._name):  # On a GPU the results do not come from the host.
            for tensor in written:
                tensor.resize_(copies[id(tensor)].shape).copy_(copies[id(tensor)])
            result = None if self._returned else map_tensors(lambda tensor: tensor.to(device), result)
        made = [leaf for leaf in leaves(result) if isinstance(leaf, Tensor)]
        spread_invented(accesses + [machine.access(tensor, True) for tensor in written + made])
        return result

    def _work_of_inputs(self, named: dict[str, Any], tensors: list[Tensor]) -> Work | None:
        """Estimate a call's ``Work`` for the timing model from its inputs. Return None if memory-bound."""
        if self._foreign:
            return workloads.foreign_work(self._op.name(), tensors, [], 0)[0]
        return workloads.computing_work(self._name, named, tensors, [])

    def _readable(self, tensor: Tensor) -> Tensor:
        access = self._machine.access(tensor)
        if access.has_values:
            return host_view(tensor)
        return (
            witnesses.uniform(self._machine, access) if access.has_witness else placeholders.uniform(access)
        )

    def _stand_in(self, tensor: Tensor) -> Tensor:
        """Return a CPU tensor to use for a mock GPU input. A linear algebra operator may need full rank, so
        it gets the identity in place of a matrix whose data the mock does not store."""
        if "linalg" in self._name and tensor.ndim > 1 and not self._machine.access(tensor).has_values:
            return torch.eye(*tensor.shape[-2:], dtype=tensor.dtype, device="cpu").expand(tensor.shape)
        return self._readable(tensor)

    def _routes(self, named: dict[str, Any], accesses: list[Access]) -> bool:
        """Return whether the call looks like a router's choice of experts from placeholder scores."""
        if self._name not in CHOOSES or self._foreign or len(accesses) < 2:
            return False
        scores, chosen = accesses[0], accesses[-1]
        dim = named.get("dim", -1 if self._name == "topk" else None)
        if scores.exact or scores.tensor.ndim < 2 or dim not in (-1, scores.tensor.ndim - 1):
            return False
        experts = scores.tensor.size(-1)
        few = 1 < experts <= min(MOST_EXPERTS, scores.tensor.shape[:-1].numel())
        return few and scores.tensor.is_floating_point() and chosen.has_values

    def _route(self, named: dict[str, Any], accesses: list[Access]) -> Action:
        """Return a function that fakes an MoE router's output: expert indices and placeholder scores."""
        skew = self._machine.expert_skew
        self._machine.substitute(
            "top-k choices, such as the routing to experts",
            f"made up; the busiest eighth got {skew:g} times its even share (--expert-skew)",
        )
        scores, *results, chosen = accesses
        kept = [host_view(each.tensor) for each in results if each.has_values]
        target = host_view(chosen.tensor)
        rows, experts = scores.tensor.shape[:-1].numel(), scores.tensor.size(-1)

        def write() -> None:
            target.copy_(placeholders.routing(rows, named.get("k", 1), experts, skew).view(target.shape))
            for values in kept:
                placeholders.fill(values)

        return write

    def _skip(self, call: Call, named: dict[str, Any], accesses: list[Access]) -> Action | None:
        """Return a function that fills the call's outputs with placeholder values instead of computing them.
        A tensor that is updated in place keeps its values."""
        fills: list[Action] = []
        limit_bytes = self._machine.compute_bytes
        for tensor, block, writes in accesses:
            if not writes or block is None or (block.written and not self._overwrites):
                continue
            if placeholders.is_inexact(tensor):
                constant = self._expected_value(named)
            else:
                constant = self._constant(call, tensor)
            if tensor.itemsize == 1 and not self._returned and tensor.nbytes > limit_bytes:
                block.has_values = False  # or large masks and quantized weights would be kept and computed
            if not block.has_values:
                block.constant = constant
            elif tensor.dtype == torch.int64 and GIVES_INDICES.match(self._name):
                dim = named.get("dim", -1)
                fills.append(
                    partial(placeholders.fill_indices, host_view(tensor), dim, call.args[0].size(dim))
                )
            else:
                fills.append(partial(placeholders.fill, host_view(tensor), constant))
        return (lambda: [fill() for fill in fills]) if fills else None

    def _expected_value(self, named: dict[str, Any]) -> float:
        """Return the placeholder for a skipped float output: a random operator's mean, and otherwise 1.

        Random operators need the mean because code such as ``trunc_normal_`` draws again until the values are
        in range. With a placeholder of 1, such a loop might never end.
        """
        if self._name == "uniform_":
            return float(named.get("from", 0) + named.get("to", 1)) / 2
        return float(named.get("mean", 0)) if self._name == "normal_" else 1

    def _constant(self, call: Call, output: Tensor) -> float:
        """Return the placeholder for a skipped operator's integer or boolean output.

        Where possible, the operator is applied to one element of each input; otherwise the placeholder is 0.
        This way ``isfinite(x).all()`` is true for skipped values, and ``isnan(x).any()`` is false.
        """
        if not (self._keeps_constant or self._name == "sum"):
            return 0
        first = call.on("cpu", self._one_element)
        try:
            value: float = leaves(first.apply(self._op))[-1].flatten()[0].item()
        except RuntimeError:  # such as a division by a placeholder of 0
            return 0
        return value * (call.args[0].numel() // output.numel()) if self._name == "sum" else value


def _like(tensor: Tensor, device: torch.device | str) -> Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=device)


def _argument(tensor: Tensor) -> Tensor:
    """Return a kernel's argument as a CPU tensor. A host tensor is copied, as CUDA passes it by value."""
    return host_view(tensor) if tensor.is_cuda else tensor.clone()


def _mark_exact(filled: Access) -> None:
    """Mark a memory block as holding real values, if all of it has been filled with one integer."""
    if filled.block is not None and filled.tensor.nbytes == filled.block.requested:
        filled.block.invented = placeholders.is_inexact(filled.tensor) and not filled.has_values


def _without_mask(index: Tensor | None) -> tuple[Tensor | None, ...]:
    return index.nonzero().unbind(1) if index is not None and index.dtype == torch.bool else (index,)
