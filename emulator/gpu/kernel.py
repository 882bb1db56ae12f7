"""Implements the generic kernel that runs any torch operator on a mock GPU.

The operator's meta kernel checks the arguments and gives the output shapes, and ``refusals.py`` adds CUDA's
own checks. If all tensors are small enough to hold real data, the CPU computes the outputs. Otherwise the
computation is skipped, and small outputs are filled with placeholder values.

Most calls repeat one of the last layer or microbatch. So all that follows from a call's signature is worked
out once, and kept as a ``Plan``. Each call only does what depends on addresses, values, streams and settings.
"""

import itertools
import math
import re
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from operator import attrgetter, itemgetter
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch._C import DisableTorchFunction
from torch.utils.flop_counter import flop_registry

from . import placeholders, refusals, tracking, workloads
from .calls import Call, leaves, map_tensors, signature, tensors_in
from .cpu_kernels import cpu_kernel, meta_kernel
from .layouts import Layout, layout_of
from .machine import (
    INDEX_TYPES,
    Access,
    Machine,
    PlainTorch,
    Unsupported,
    Use,
    host_view,
    key_guard,
    mark_invented,
    shared_view,
)
from .models import MAX_DEVICES
from .origins import Caller
from .places import program_place
from .repeats import CALL_BYTES, MEMORY
from .streams import Action, Stream
from .timing.work import Work

MAX_SIGNATURES = 2048  # cached for each operator
TAKES_HOST_TENSORS = re.compile(r"index$|_index_put_impl_|_ctc_loss|_scaled_dot|bernoulli_")
FLOATS_DECIDE_SHAPES = re.compile(r"range|upsample")
KEEPS_A_CONSTANT = re.compile(r"(all|any|a?max|a?min|fill_|zero_|cat|tril|triu|flip|roll)$")
CONSTANT_FILLS = ("fill_", "zero_")
FILLS = (*CONSTANT_FILLS, "normal_", "uniform_")
FUSED_OPTIMIZERS = ("_fused_adam_", "_fused_adamw_", "_fused_sgd_", "_fused_adagrad_")
ELEMENTWISE = ("fill_", "zero_", "masked_fill_", *FUSED_OPTIMIZERS)  # although torch has not tagged them so
GIVES_INDICES = re.compile(r"(topk|sort|multinomial)$")
CHOOSES = ("topk", "argmax", "max")  # A router chooses its experts with one of these.
MOST_EXPERTS = 1024  # A wider choice is one among words or classes.
NUMBERS = (bool, int, float, complex)
_HAS_VALUES = attrgetter("has_values")
_IS_EXACT = attrgetter("exact")
_ADDRESS = attrgetter("address")


class Plan(msgspec.Struct, eq=False):
    """Holds what all calls with one signature have in common. Positions count the tensors of a call.

    device:       its number, or -1 for the current GPU
    apart:        a written and a read tensor that must not overlap, and whether they may be the same
    needs_values: whether only running the call shows the shapes of its results

    The rest is known once the meta kernel has accepted the call, and until then ``work`` is None.

    work:         for the timing model
    model_flops:  for MFU
    result:       with meta tensors, or None if the operator returns its own arguments
    made:         the tensors of ``result``, on the GPU
    resized:      the position and the new shape of each ``out`` argument that has another
    layouts:      of the call's tensors, and then of ``made``
    uses:         of the tensors that are read, and then of those that are written or made
    has_indices:  whether the kernel asserts that an argument is in a range
    is_plain:     whether the call needs no action if its results have no values
    is_bound:     whether its floats and the addresses of its tensors say all about its computation
    may_repeat:   whether it is small, and its results follow from its arguments alone (``repeats.py``)
    """

    device: int
    read: list[int]
    written: list[int]
    apart: list[tuple[int, int, bool]]
    needs_values: bool
    work: Work | None = None
    model_flops: int = 0
    result: Any = None
    made: list[Layout] = []
    resized: list[tuple[int, torch.Size]] = []
    layouts: list[Layout] = []
    uses: list[Use] = []
    has_indices: bool = False
    is_plain: bool = False
    is_bound: bool = False
    may_repeat: bool = False

    def divide(self, tensors: list[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        return [tensors[at] for at in self.read], [tensors[at] for at in self.written]


class Kernel:
    """Runs the operator ``op`` on a mock GPU. The dispatcher calls it when an argument is on one."""

    def __init__(self, machine: Machine, op: Any) -> None:
        self._machine, self._op, self._name = machine, op, op._opname
        arguments, tags = op._schema.arguments, op.tags
        self._names = [argument.name for argument in arguments]
        self._written = {a.name for a in arguments if a.alias_info and a.alias_info.is_write}
        self._has_out = any(argument.is_out for argument in arguments)
        self._overwrites = self._has_out or self._name in FILLS
        aliases = {frozenset(a.alias_info.before_set): at for at, a in enumerate(arguments) if a.alias_info}
        returned = [aliases[frozenset(r.alias_info.before_set)] for r in op._schema.returns if r.alias_info]
        keys = [self._names[at] if self._has_out else at for at in returned]
        self._returned: Any = keys and itemgetter(*keys)
        self._random = torch.Tag.nondeterministic_seeded in tags or "generator" in self._names
        self._reads_values = torch.Tag.data_dependent_output in tags
        self._dynamic = torch.Tag.dynamic_output_shape in tags
        self._keeps_constant = torch.Tag.pointwise in tags or bool(KEEPS_A_CONSTANT.match(self._name))
        self._with_floats = bool(FLOATS_DECIDE_SHAPES.search(self._name))
        self._pointwise = torch.Tag.pointwise in tags
        self._needs_own_memory = self._pointwise or self._name.removesuffix("_") in refusals.NEED_OWN_MEMORY
        takes_no_numbers = self._pointwise and not torch._C._should_allow_numbers_as_tensors(self._name)
        self._wrapped = [at for at, a in enumerate(arguments) if takes_no_numbers and str(a.type) == "Tensor"]
        self._checks_numbers = self._name in refusals.CHECK_A_NUMBER
        self._cpu = cpu_kernel(op)
        self._foreign = op.namespace != "aten"
        self._is_computable = self._cpu is not None or not self._foreign
        self._chooses = self._name in CHOOSES and not self._foreign
        self._key_guard = key_guard()
        self._plans: dict[Any, Plan] = {}
        self._computations: dict[Any, Action] = {}

    def run(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        machine = self._machine
        # ``_key_guard`` is slow, and is needed only around other operators. Most calls run none.
        with machine.lock, DisableTorchFunction():
            key, tensors, floats = signature(args, kwargs)
            if self._with_floats:
                key += (*floats,)
            if (plan := self._plans.get(key)) is None:
                with PlainTorch():
                    usual = self._usual(args)
                if usual is not args:
                    return self.run(usual, kwargs)
                plan = self._new_plan(key, Call(args, kwargs))
            call = Call(args, kwargs)
            if self._checks_numbers:
                refusals.check_numbers(self._name, self._named(call))
            for target, source, same_is_safe in plan.apart:
                refusals.check_overlap(tensors[target], tensors[source], same_is_safe)
            if plan.work is None:
                with PlainTorch():
                    if not self._complete(plan, call, tensors):
                        result = self._run_at_once(call, tensors, plan)
            if (work := plan.work) is not None:
                if (outer := machine.caller) is None:
                    machine.caller = Caller(frame := sys._getframe(1), program_place(frame))
                try:
                    result = self._launch(call, tensors, floats, plan, work)
                finally:
                    machine.caller = outer
        return self._returned(self._named(call) if self._has_out else args) if self._returned else result

    def _usual(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the arguments that CUDA's kernel would get, or ``args`` itself if they are those."""
        for at in self._wrapped:
            if at < len(args) and type(args[at]) in NUMBERS:
                args = _with_tensor(args, at)
        if self._name == "index":  # As on CUDA, a mask becomes indices, for which the host waits.
            refusals.check_masks(*args)
            if any(map(_is_mask, args[1])):
                args = args[0], [index for given in args[1] for index in _without_mask(given)]
        return args

    def _named(self, call: Call) -> dict[str, Any]:
        return dict(zip(self._names, call.args, strict=False), **call.kwargs)

    def _launch(self, call: Call, tensors: list[Tensor], floats: list[float], plan: Plan, work: Work) -> Any:
        machine, result = self._machine, plan.result
        stream = machine.backend.current_stream(plan.device)
        if type(result) is Tensor:
            tensors.append(result := plan.made[0].empty())
        elif result is not None:
            tensors += (made := list(map(Layout.empty, plan.made)))
            result = _replaced(result, iter(made))
        if plan.resized:
            with self._key_guard:
                _resize(tensors, plan)
        accesses = machine.accesses(tensors, plan.uses)
        if work.flops:  # A CUDA graph adds its operations to the machine's at each replay.
            (machine.capturing(stream) or machine).flops += work.flops
            work = workloads.as_configured(work, machine.model)
        machine.count_flops(plan.model_flops)
        is_followed = machine.tracks_elements and tracking.is_wanted(machine, accesses)
        if plan.is_plain and not is_followed:
            for output in accesses[len(plan.read) :]:
                if (block := output.block) is None or block.has_values or block.spans:
                    break
            else:
                machine.skip(self._name)
                machine.enqueue(self._name, stream, accesses, work)
                return result
        with self._key_guard:
            computable = self._is_computable and all(map(_HAS_VALUES, accesses))
            actions = [*self._index_checks(call)] if plan.has_indices else []
            if self._chooses and self._routes(self._named(call), accesses):
                machine.skipped += 1
                actions.append(self._route(self._named(call), accesses))
            elif computable:
                machine.computed += 1
                is_repeated = plan.may_repeat and not all(map(_IS_EXACT, accesses[: len(plan.read)]))
                # Steps repeat their addresses too. As text, 0.0 and -0.0 differ.
                key = plan, is_repeated, *map(float.hex, floats)
                bound = key, *map(_ADDRESS, accesses)
                if (action := self._computations.get(bound)) is None:
                    action = self._computation(
                        call, tensors, plan, result, stream, key if is_repeated else None
                    )
                    if plan.is_bound:
                        _keep(self._computations, bound, action)
                actions.append(action)
            else:
                actions += self._skip(call, accesses[len(plan.read) :])
            machine.enqueue(self._name, stream, accesses, work)
            if not plan.read and self._name in CONSTANT_FILLS:  # It forgets what the block held before.
                _mark_exact(accesses[0])
            for action in actions:
                machine.submit(stream, action)
            if is_followed and not computable:
                for action in self._follow(call, [access.tensor for access in accesses if access.writes]):
                    machine.submit(stream, action)
        return result

    def _computation(
        self, call: Call, tensors: list[Tensor], plan: Plan, result: Any, stream: Stream, repeat_key: Any
    ) -> Action:
        """Return the action that computes a call on the CPU. With ``repeat_key`` it may reuse a result."""
        # The CPU's kernel may resize an ``out`` argument.
        views = list(map(_own_view if self._has_out else _argument, tensors, plan.layouts))
        unused = iter(views)
        on_cpu = call.on("cpu", partial(next, unused))
        targets = [*unused] if type(result) is Tensor else leaves(_replaced(result, unused))
        compute = partial(self._compute, on_cpu, targets, self._seeds(call, stream))
        if repeat_key is None:
            return compute
        pairs = zip(map(Tensor.data_ptr, views), plan.layouts, strict=True)
        spans = [MEMORY[start : start + (layout.nbytes and layout.span_bytes)] for start, layout in pairs]
        given = len(plan.read)
        return partial(self._machine.repeats.run, repeat_key, compute, spans[:given], spans[given:])

    def _follow(self, call: Call, targets: list[Tensor]) -> Iterator[Action]:
        """Yield the actions that compute the tracked elements of a skipped call, and its small results."""
        machine = self._machine
        if self._cpu is None or self._random or not (self._pointwise or self._name in ELEMENTWISE):
            for target in targets if self._written else ():
                if block := machine.access(target).block:
                    block.missed_writes += 1  # also if it has values, which have not changed as they should
        elif self._name in FUSED_OPTIMIZERS:
            for at, param in enumerate(call.args[0]):
                args = tuple(arg[at : at + 1] if type(arg) is list else arg for arg in call.args)
                operands = self._operands(self._named(Call(args, {})))
                own = [each for name, each in operands if name in self._written and each.shape == param.shape]
                yield from tracking.follow(machine, self._cpu, Call(args, call.kwargs), own, False)
        elif targets:
            read = {arg.data_ptr() for arg in call.args if isinstance(arg, Tensor)}
            overwrites = self._name in FILLS or targets[0].data_ptr() not in read
            yield from tracking.follow(machine, self._cpu, call, targets, overwrites)

    def _index_checks(self, call: Call) -> Iterator[Action]:
        """Yield a range check for each argument that holds indices, unless those are placeholders."""
        for allowed in refusals.index_ranges(self._op, self._named(call)):
            access = self._machine.access(allowed.indices)
            if access.block is None or not access.block.invented:
                tensor, layout = access.tensor, access.layout
                indices = _argument(tensor, layout) if access.has_values else self._one_element(tensor)
                on_host = allowed._replace(indices=indices)
                yield partial(refusals.check_indices, self._name, on_host, program_place())

    def _one_element(self, tensor: Tensor) -> Tensor:
        return self._readable(tensor)[(slice(1),) * tensor.ndim].clone()

    def _operands(self, named: dict[str, Any]) -> Iterator[tuple[str, Tensor]]:
        """Yield each tensor of a call, with the name of its argument."""
        return ((name, tensor) for name in named for tensor in tensors_in(named[name]))

    # -- plans ---------------------------------------------------------------------------------

    def _new_plan(self, key: Any, call: Call) -> Plan:
        """Make and keep the plan of a call. Raises RuntimeError if its GPUs cannot run it."""
        named = self._named(call)
        device = self._device(named)
        refusals.check_capability(self._name, self._machine.model)
        names = [name for name, _ in self._operands(named)]
        read = [at for at, name in enumerate(names) if name not in self._written]
        written = [at for at, name in enumerate(names) if name in self._written]
        apart = []
        for target, source in itertools.product(written, read if self._needs_own_memory else ()):
            if names[source] == "value" and self._name.startswith("index_fill"):
                continue  # it is read as a number, before anything is written
            is_updated = names[source] == "self" and self._name in refusals.UPDATE_SELF
            apart.append((target, source, self._pointwise or is_updated))
        _keep(self._plans, key, plan := Plan(device, read, written, apart, self._reads_values))
        return plan

    def _device(self, named: dict[str, Any]) -> int:
        devices = {t.device for _, t in self._operands(named) if t.is_cuda or (t.ndim and t.numel())}
        if len(devices) > 1 and TAKES_HOST_TENSORS.match(self._name) and next(iter(named.values())).is_cuda:
            devices.discard(torch.device("cpu"))
        if len(devices) > 1:
            found = " and ".join(sorted(map(str, devices)))
            raise RuntimeError(f"Expected all tensors to be on the same device, but {self._name} got {found}")
        device = devices.pop() if devices else named.get("device") or torch.device("cuda")
        torch.empty(0, device=device)  # It refuses a GPU that does not exist.
        return -1 if device.index is None else int(device.index)

    def _complete(self, plan: Plan, call: Call, tensors: list[Tensor]) -> bool:
        """Validate the call and add its shapes to ``plan``. Return False if it must be run to find them."""
        if plan.needs_values:
            return False
        machine, named = self._machine, self._named(call)
        try:
            result, work = self._infer(plan, call, tensors)
        except Exception as error:
            refusals.check_arguments(self._op, named, None)
            if self._dynamic or "meta" in str(error).lower() or (self._foreign and self._cpu):
                plan.needs_values = True
            elif not all(machine.access(tensor).has_values for tensor in tensors):
                if isinstance(error, AssertionError | ValueError):  # torch's kernels raise neither
                    raise RuntimeError(*error.args) from None
                raise
            return False  # for bad arguments, the CPU kernel has the familiar message
        refusals.check_arguments(self._op, named, result)
        if self._cpu is not None and not self._random:
            refusals.check_types_on_cpu(self._op, self._cpu, call)
        plan.has_indices = any(refusals.index_ranges(self._op, named))
        layouts, written = plan.layouts, [layout for _, layout, writes, _ in plan.uses if writes]
        has_actions = plan.has_indices or self._chooses or self._overwrites or self._random
        plan.is_plain = bool(written) and not has_actions and all(each.is_inexact for each in written)
        # A complex tensor may be conjugated, and a triangular solve also takes negated ones.
        is_usual = not (self._random or self._foreign or self._has_out or "triangular" in self._name)
        is_usual = is_usual and not any(each.dtype.is_complex for each in layouts)
        plan.is_bound = is_usual and all(each.is_cuda for each in layouts)
        # A tensor of the host is passed as a copy, which may have other strides.
        if is_usual and not self._written and all(each.is_cuda or not each.shape for each in layouts):
            plan.may_repeat = sum(each.span_bytes for each in layouts) <= CALL_BYTES
        if workloads.PACKED_ATTENTION.match(self._name):
            machine.substitute("varlen_attn", workloads.HOW_PACKED)
        in_bfloat16 = any(tensors[at].dtype == torch.bfloat16 for at in plan.read)
        if machine.model.before_ampere and plan.model_flops and in_bfloat16:
            machine.warn(
                f"the {machine.model.name} has no bfloat16, which torch emulates at best: use float16"
            )
            work = work._replace(kind="product_32")
        plan.work = work
        return True

    def _infer(self, plan: Plan, given: Call, tensors: list[Tensor]) -> tuple[Any, Work]:
        """Return the result of the meta kernel and the call's work, and add what else follows to ``plan``."""
        call = given.on("meta", lambda tensor: layout_of(tensor).on("meta").empty())
        result = call.apply(meta_kernel(self._op))
        named = self._named(call)
        read, written = plan.divide(tensors_in(*named.values()))
        plan.result = None if self._returned else result
        made = tensors_in(plan.result)
        if self._foreign:
            count = flop_registry.get(self._op.overloadpacket)
            flops = call.apply(partial(count, out_val=result)) if count else 0
            work, plan.model_flops = workloads.foreign_work(self._op.name(), read, written + made, flops)
        else:
            work, plan.model_flops = workloads.describe(self._name, named, read, written + made)
        device = "cuda" if plan.device < 0 else f"cuda:{plan.device}"
        plan.made = [layout_of(tensor).on(device) for tensor in made]
        pairs = zip(plan.written, written, strict=True)
        plan.resized = [(at, meta.shape) for at, meta in pairs if meta.shape != tensors[at].shape]
        plan.layouts = layouts = [*map(layout_of, tensors), *plan.made]
        for at, shape in plan.resized:
            resized = torch.empty(shape, dtype=layouts[at].dtype, device="meta")
            layouts[at] = layout_of(resized).on(layouts[at].device)
        # A larger broadcast, such as a mask, is too large to compute.
        most = 2 * sum(tensor.numel() for tensor in read) if read else math.inf
        plan.uses = [(at, layouts[at], False, False) for at in plan.read]
        for at in (*plan.written, *range(len(tensors), len(layouts))):
            layout = layouts[at]
            plan.uses.append((at, layout, True, layout.dtype in INDEX_TYPES and layout.shape.numel() <= most))
        return result, work

    # -- values --------------------------------------------------------------------------------

    def _seeds(self, call: Call, stream: Stream) -> list[int]:
        """Advance the GPU's generator and return its seed and offset, or [] if the operator is not random."""
        if not self._random:
            return []
        generator = self._named(call).get("generator") or torch.cuda.default_generators[stream % MAX_DEVICES]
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

    def _run_at_once(self, call: Call, tensors: list[Tensor], plan: Plan) -> Any:
        """Compute a call now, because its results' shapes depend on values. On a GPU the host waits too."""
        machine, named = self._machine, self._named(call)
        stream = machine.backend.current_stream(plan.device)
        device = torch.device("cuda", stream % MAX_DEVICES)
        read, written = plan.divide(tensors)
        accesses = [machine.access(tensor) for tensor in read + written]
        machine.enqueue(self._name, stream, accesses, self._work_of_inputs(named, read + written))
        machine.sync_stream(stream)
        if self._dynamic and not all(access.exact for access in accesses):
            machine.substitute(f"the size of the result of {self._name}", "it followed from placeholders")
        copies = {id(tensor): self._readable(tensor).clone() for tensor in written}
        on_cpu = call.on("cpu", lambda t: copies[id(t)] if id(t) in copies else self._stand_in(t))
        result = self._on_cpu(on_cpu, self._seeds(call, stream))
        with machine.recorder.as_one_kernel(self._name):  # On a GPU the results do not come from the host.
            for tensor in written:
                tensor.resize_(copies[id(tensor)].shape).copy_(copies[id(tensor)])
            result = None if self._returned else map_tensors(lambda tensor: tensor.to(device), result)
        accesses += [machine.access(tensor, True) for tensor in tensors_in(written, result)]
        if not all(access.exact for access in accesses):
            mark_invented(accesses)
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
        return tracking.uniform(self._machine, access) if access.is_tracked else placeholders.uniform(access)

    def _stand_in(self, tensor: Tensor) -> Tensor:
        """Return a CPU tensor to use for a mock GPU input. A linear algebra operator may need full rank, so
        it gets the identity in place of a matrix whose data the mock does not store."""
        if "linalg" in self._name and tensor.ndim > 1 and not self._machine.access(tensor).has_values:
            return torch.eye(*tensor.shape[-2:], dtype=tensor.dtype, device="cpu").expand(tensor.shape)
        return self._readable(tensor)

    def _routes(self, named: dict[str, Any], accesses: list[Access]) -> bool:
        """Return whether the call looks like a router's choice of experts from placeholder scores."""
        if len(accesses) < 2:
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

    def _skip(self, call: Call, outputs: list[Access]) -> list[Action]:
        """Return the functions that fill the call's outputs with placeholders instead of computing them.
        A tensor that is updated in place keeps its values."""
        self._machine.skip(self._name)
        fills: list[Action] = []
        for output in outputs:
            if (block := output.block) is None:
                continue
            block.invented = True
            if block.written and not self._overwrites:
                continue
            tensor, layout = output.tensor, output.layout
            if layout.is_inexact:
                constant = self._expected_value(call) if self._random else 1
            else:
                constant = self._constant(call, tensor)
            if layout.item_bytes == 1 and not self._returned and layout.nbytes > self._machine.compute_bytes:
                block.has_values = False  # or large masks and quantized weights would be kept and computed
            if not block.has_values:
                block.constant = constant
            elif layout.dtype == torch.int64 and GIVES_INDICES.match(self._name):
                dim = self._named(call).get("dim", -1)
                fills.append(
                    partial(placeholders.fill_indices, host_view(tensor), dim, call.args[0].size(dim))
                )
            else:
                fills.append(partial(placeholders.fill, shared_view(tensor, layout), constant))
        return fills

    def _expected_value(self, call: Call) -> float:
        """Return the placeholder for a skipped float output: a random operator's mean, and otherwise 1.

        Random operators need the mean because code such as ``trunc_normal_`` draws again until the values are
        in range. With a placeholder of 1, such a loop might never end.
        """
        if self._name == "uniform_":
            named = self._named(call)
            return float(named.get("from", 0) + named.get("to", 1)) / 2
        return float(self._named(call).get("mean", 0)) if self._name == "normal_" else 1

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


def _with_tensor(args: tuple[Any, ...], at: int) -> tuple[Any, ...]:
    """Convert a scalar that the dispatcher has unwrapped, like the 5 in ``x % 5``, back into a tensor."""
    tensor = next(arg for arg in args if isinstance(arg, Tensor))
    number = torch.tensor(args[at], dtype=torch.result_type(tensor, args[at]), device="cpu")
    return *args[:at], number, *args[at + 1 :]


def _resize(tensors: list[Tensor], plan: Plan) -> None:
    """Resize the ``out`` arguments. Raises RuntimeError if one then overlaps an input."""
    for at, shape in plan.resized:
        tensors[at].resize_(shape)
    for target, source, same_is_safe in plan.apart:
        refusals.check_overlap(tensors[target], tensors[source], same_is_safe)


def _keep(cache: dict[Any, Any], key: Any, value: Any) -> None:
    if len(cache) >= MAX_SIGNATURES:
        cache.clear()
    cache[key] = value


def _replaced(result: Any, tensors: Iterator[Tensor]) -> Any:
    return map_tensors(lambda _: next(tensors), result)


def _argument(tensor: Tensor, layout: Layout) -> Tensor:
    """Return a kernel's argument as a CPU tensor. A host tensor is copied, as CUDA passes it by value."""
    return shared_view(tensor, layout) if layout.is_cuda else tensor.clone()


def _own_view(tensor: Tensor, layout: Layout) -> Tensor:
    return host_view(tensor) if layout.is_cuda else tensor.clone()


def _mark_exact(filled: Access) -> None:
    """Mark a memory block as holding real values, if all of it has been filled with one integer."""
    if filled.block is not None and filled.tensor.nbytes == filled.block.requested:
        filled.block.invented = filled.layout.is_inexact and not filled.has_values


def _is_mask(index: Tensor | None) -> bool:
    return index is not None and index.dtype == torch.bool


def _without_mask(index: Any) -> Iterable[Tensor | None]:
    return index.nonzero().unbind(1) if _is_mask(index) else (index,)
