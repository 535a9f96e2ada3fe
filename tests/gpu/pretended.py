"""A pretended CUDA, for machines without a GPU: `with pretended_cuda() as machine:`, or the fixture `gpu`.

Tensors stay on the CPU and have real values, but say that they are on "cuda". In all threads that start meanwhile, and in
backward passes:

- What CUDA refuses is a `DeviceFault`: tensors of two devices in one operation, `numpy()`, a generator of another device.
- So is what would give garbage now and then: reading a copy, or the result of another stream, that nobody has waited for;
  changing what another stream still reads; and freeing that without `record_stream`.
- A collective of tensors on a GPU goes through gloo, but holds its stream like one of NCCL, until all ranks have come.
  The first launch of a kernel waits for that, too.
- The machine lists each wait for a device, and counts launches, copies and the memory of tensors.

It is no GPU. Kernels, autocast's rules and random numbers are those of the CPU, `torch.save` writes host tensors, and there
are no compiler or tensor subclasses. `torch.cuda.is_available()` stays False, because libraries cache its answer.

Two modes of PyTorch share the work. `_Calls` sees what a program calls, and checks devices. `_Operators` sees the
operators behind these, also inside of layers and autograd: all memory, and all values that the host asks for.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import threading
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from gpu.hardware import HOST, Event, Machine, Stream, device_of, is_pinned, shares_memory
from torch import Tensor
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack
from torch.utils._device import DeviceContext, _device_constructors
from torch.utils._python_dispatch import TorchDispatchMode

_FROM_DATA = {"tensor", "as_tensor", "asarray", "new_tensor"}
_PASSED_ON = {
    *(
        "__set__",
        "_parse_to",
        "device",
        "_has_compatible_shallow_copy_type",
        "view_as",
        "expand_as",
        "is_set_to",
    ),
    *(
        "__len__",
        "dim",
        "size",
        "numel",
        "is_floating_point",
        "is_complex",
        "detach",
        "view",
        "_set_grad_enabled",
    ),
}
"""They touch no values. The second line is only here because it saves time."""
_NO_HOST_SCALARS = {"cat", "concat", "stack"}
_CHECKED_ON_CPU_ONLY = {"one_hot"}
"""These look at their values on the CPU, and leave that to the kernel on a GPU."""
_COLLECTIVES = (dist.all_reduce, dist.broadcast, dist.all_to_all_single, dist.all_gather)


def _tensors_in(values: Iterable[Any]) -> list[Tensor]:
    found = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, (list, tuple)):
            found += _tensors_in(value)
    return found


def _gpu_among(tensors: list[Tensor]) -> torch.device | None:
    for tensor in tensors:
        if (device := device_of(tensor)) is not HOST and not tensor.is_meta:
            return device
    return None


@contextlib.contextmanager
def _unseen() -> Iterator[None]:
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        yield


class _Operators(TorchDispatchMode):
    """Places what operators make, and tells the machine what they read and write."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self._machine = machine
        self.call: tuple[str, torch.device] | None = None
        """The name and device of the program's call that is under way. In a backward pass, there is none."""
        self._last_gpu = HOST

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and keeping the compiler out takes time

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunction():
            if operator.is_view:
                return operator(*args, **kwargs)
            name, inputs = operator.__name__.partition(".")[0], _tensors_in((*args, *kwargs.values()))
            gpu = _gpu_among(inputs)
            if inputs:
                self._last_gpu = gpu or HOST
            call, device = self.call or ("", self._last_gpu)
            if not (name.endswith("_like") or name.startswith("new_")):
                for tensor in inputs:
                    self._machine.read(tensor)
            if gpu and call not in _CHECKED_ON_CPU_ONLY and _needs_values(operator, name, args, kwargs):
                self._machine.wait_for(gpu, f"{name} needs values")
            if (gpu or device.type == "cuda") and operator.namespace == "aten" and "empty" not in name:
                self._machine.launch(_kernel_of(operator, name, inputs))
            result = operator(*args, **kwargs)
            for tensor in _written_by(operator, args, kwargs):
                self._machine.write(tensor)
            for index, tensor in enumerate(_tensors_in([result])):
                if not shares_memory(tensor, inputs):
                    self._machine.place(tensor, device_of(inputs[index]) if "_foreach" in name else device)
                    if "empty" not in name:
                        self._machine.write(tensor)
            return result


def _kernel_of(operator: Any, name: str, inputs: list[Tensor]) -> Hashable:
    """cuBLAS also chooses by the shapes, and first makes a handle for each thread."""
    if name.endswith("mm"):
        return operator, threading.current_thread(), *((each.dtype, each.shape) for each in inputs[:3])
    return operator, *dict.fromkeys(each.dtype for each in inputs[:3])


def _needs_values(operator: Any, name: str, args: Any, kwargs: Any) -> bool:
    """Whether the host has to see values to go on: they are the result, or decide its shape."""
    if name in ("index", "index_put", "index_put_", "_index_put_impl_"):
        masks = [index for index in _tensors_in(args[1]) if index.dtype == torch.bool]
        is_fill = name != "index" and len(_tensors_in(args[1])) == 1 and not _gpu_among([args[2]])
        return bool(_gpu_among(masks)) and not is_fill
    return _depends_on_values(operator) and kwargs.get("output_size") is None


@functools.cache
def _depends_on_values(operator: Any) -> bool:
    tags = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
    return operator is torch.ops.aten.is_nonzero.default or not tags.isdisjoint(operator.tags)


def _written_by(operator: Any, args: Any, kwargs: Any) -> list[Tensor]:
    return _tensors_in(args[i] if i < len(args) else kwargs.get(name) for i, name in _outputs_of(operator))


@functools.cache
def _outputs_of(operator: Any) -> list[tuple[int, str]]:
    """The places and names of the arguments that it writes."""
    arguments = enumerate(operator._schema.arguments)
    return [(i, one.name) for i, one in arguments if one.alias_info is not None and one.alias_info.is_write]


class _Transfer(torch.autograd.Function):
    """A copy to another device, whose gradient goes back."""

    @staticmethod
    def forward(
        ctx: Any, tensor: Tensor, machine: Machine, device: Any, dtype: Any, later: bool, layout: Any
    ) -> Tensor:
        with _unseen():
            ctx.back = (machine, device_of(tensor), tensor.dtype, False, torch.preserve_format)
            copy = tensor.to(dtype, copy=True, memory_format=layout)
            machine.place(copy, device, pinned=later)
            machine.copy(tensor, copy, non_blocking=later)
        return copy

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        with _unseen():
            return _Transfer.apply(gradient, *ctx.back), *[None] * 5


class _Calls(TorchFunctionMode):
    """Answers for tensors where they are, takes "cuda" out of arguments, and refuses what CUDA refuses."""

    def __init__(self, machine: Machine, operators: _Operators) -> None:
        super().__init__()
        self._machine, self._operators = machine, operators

    def __torch_function__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(function, "__name__", ""), dict(kwargs or {})
        if name in ("backward", "grad"):  # see `_run_backward`
            return function(*args, **kwargs)
        with torch._C.DisableTorchFunction():
            if name == "__get__":
                return _attribute(function, *args)
            if name in _PASSED_ON:
                return function(*args, **kwargs)
            if function in _device_constructors() and kwargs.get("device") is None:
                modes = _get_current_function_mode_stack()
                kwargs["device"] = next((m.device for m in modes if isinstance(m, DeviceContext)), None)
            if name in _FROM_DATA:
                return self._from_data(function, args, kwargs)
            if function in _COLLECTIVES:
                return self._collective(function, args, kwargs)
            if special := getattr(self, f"_on_{name.strip('_')}", None):
                return special(function, *args, **kwargs)
            return self._compute(function, args, kwargs)

    def _compute(self, function: Any, args: Any, kwargs: Any, device: torch.device | None = None) -> Any:
        name, inputs = getattr(function, "__name__", ""), _tensors_in((*args, *kwargs.values()))
        if kwargs.get("device") is not None:
            device = self._machine.resolve(kwargs["device"])
            kwargs["device"] = HOST if device.type == "cuda" else device
        elif device is None and name.startswith(("_foreach", "_fused")):
            lists = [part for part in args if isinstance(part, list | tuple) and _tensors_in(part)]
            devices = [self._common_device(name, _tensors_in(row)) for row in zip(*lists, strict=False)]
            device = devices[0]
        device = device or self._common_device(name, inputs)
        if (generator := kwargs.get("generator")) is not None and generator.device.type != device.type:
            self._machine.fail(f"{name} on {device} got a generator of {generator.device}")
        pinned = kwargs.pop("pin_memory", False)
        if pinned and device != HOST:
            self._machine.fail("only tensors of the host can be pinned")
        before, self._operators.call = self._operators.call, (name, device)
        try:
            result = function(*args, **kwargs)
        finally:
            self._operators.call = before
        if pinned or name == "__deepcopy__":  # of which operators know nothing
            self._machine.place(result, device, pinned=pinned)
        return result

    def _common_device(self, name: str, tensors: list[Tensor]) -> torch.device:
        """Scalars of the host may meet tensors of any device, unless they are written or joined."""
        is_in_place = name in ("__iadd__", "__isub__", "__imul__") or (name[-1:] == "_" and name[-2:] != "__")
        devices = set()
        for index, tensor in enumerate(tensors):
            device = device_of(tensor)
            if device is not HOST or tensor.ndim or name in _NO_HOST_SCALARS or (is_in_place and not index):
                devices.add(device)
        if len(devices) > 1:
            self._machine.fail(f"{name} got tensors of {' and '.join(sorted(map(str, devices)))}")
        return devices.pop() if devices else HOST

    def _collective(self, function: Any, args: Any, kwargs: Any) -> Any:
        tensors = _tensors_in((*args, *kwargs.values()))
        if kwargs.get("async_op") or self._common_device(function.__name__, tensors) == HOST:
            return self._compute(function, args, kwargs)
        for tensor in tensors:
            self._machine.write(tensor)
        with _unseen():
            self._machine.hold(tensors, function(*args, **kwargs | {"async_op": True}))
        return None

    # --- from one device to another ----------------------------------------------------------------------------------

    def _move(
        self,
        tensor: Tensor,
        device: Any,
        dtype: Any = None,
        non_blocking: bool = False,
        memory_format: Any = None,
        copy: bool = False,
    ) -> Tensor:
        origin = device_of(tensor)
        goal = origin if device is None else self._machine.resolve(device)
        dtype, layout = dtype or tensor.dtype, memory_format or torch.preserve_format
        if goal != origin and "meta" not in (origin.type, goal.type):
            return _Transfer.apply(tensor, self._machine, goal, dtype, non_blocking, layout)
        options = {"device": goal, "dtype": dtype, "copy": copy, "memory_format": layout}
        return self._compute(Tensor.to, (tensor,), options)

    def _on_to(self, _: Any, tensor: Tensor, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
        device, *rest = torch._C._nn._parse_to(*args, **kwargs)
        if args and isinstance(args[0], Tensor):
            device = device_of(args[0])
        return self._move(tensor, device, *rest, copy=copy)

    def _on_cuda(self, _: Any, tensor: Tensor, device: Any = None, non_blocking: bool = False) -> Tensor:
        return self._move(tensor, "cuda" if device is None else device, None, non_blocking)

    def _on_cpu(self, _: Any, tensor: Tensor) -> Tensor:
        return self._move(tensor, HOST)

    def _on_type_as(self, _: Any, tensor: Tensor, other: Tensor) -> Tensor:
        return self._move(tensor, device_of(other), other.dtype)

    def _from_data(self, function: Any, args: Any, kwargs: Any) -> Tensor:
        """Python's numbers are put together on the host, and copied from there."""
        device = kwargs.pop("device", None)
        if device is None and args and isinstance(args[0], Tensor):
            device = device_of(args[0])
        data = _tensors_in(args[-1:])
        if len(data) == 1 and data[0] is args[-1]:
            return self._move(self._compute(function, args, kwargs, device_of(data[0])), device)
        if gpu := _gpu_among(data):
            self._machine.wait_for(gpu, "tensors are read as numbers")
        made = self._compute(function, args, kwargs, HOST)
        return self._move(made.detach(), device).requires_grad_(made.requires_grad)

    def _on_copy(self, function: Any, target: Tensor, source: Any, non_blocking: bool = False) -> Tensor:
        if not isinstance(source, Tensor) or device_of(source) == device_of(target) or target.is_meta:
            return self._compute(function, (target, source), {}, device_of(target))
        with _unseen():
            self._machine.copy(source, target, non_blocking=non_blocking)
            return function(target, source)

    def _on_foreach_copy(self, function: Any, targets: Any, sources: Any, non_blocking: bool = False) -> Any:
        """Between devices, PyTorch copies one tensor after the other."""
        pairs = [*zip(targets, sources, strict=True)]
        if all(device_of(target) == device_of(source) for target, source in pairs):
            return self._compute(function, (targets, sources), {})
        for target, source in pairs:
            self._on_copy(Tensor.copy_, target, source, non_blocking)
        return targets

    def _on_pin_memory(self, _: Any, tensor: Tensor) -> Tensor:
        if is_pinned(tensor):
            return tensor
        return self._compute(Tensor.clone, (tensor,), {"pin_memory": True})

    def _on_is_pinned(self, _: Any, tensor: Tensor) -> bool:
        return is_pinned(tensor)

    def _on_get_device(self, _: Any, tensor: Tensor) -> int:
        return -1 if device_of(tensor).index is None else device_of(tensor).index

    # --- indexing, and values that leave PyTorch ---------------------------------------------------------------------

    def _on_getitem(self, function: Any, tensor: Tensor, index: Any, *value: Any) -> Any:
        device = device_of(tensor)
        for part in index if isinstance(index, tuple) else (index,):
            if isinstance(part, Tensor) and part.ndim and device_of(part) not in (HOST, device):
                self._machine.fail(f"a tensor of {device} is indexed by one of {device_of(part)}")
            is_of_host = isinstance(part, Tensor) and part.ndim and device_of(part) == HOST
            if device.type == "cuda" and (
                is_of_host or isinstance(part, list) or hasattr(part, "__array_interface__")
            ):
                self._machine.wait_for(device, f"indices are copied from cpu to {device}")
        for source in _tensors_in(value):
            if device_of(source) != device and (source.ndim or device_of(source) != HOST):
                value = (self._move(source, device),)
        return self._compute(function, (tensor, index, *value), {}, device)

    _on_setitem = _on_getitem

    def _on_tolist(self, function: Any, tensor: Tensor) -> Any:
        self._machine.read(tensor)
        if gpu := _gpu_among([tensor]):
            self._machine.wait_for(gpu, "tolist needs values")
        with _unseen():
            return function(tensor)

    def _on_numpy(self, function: Any, tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("force"):
            tensor = self._move(tensor, HOST)
        if gpu := _gpu_among([tensor]):
            self._machine.fail(f"a tensor of {gpu} cannot become an array of NumPy")
        self._machine.read(tensor)
        with _unseen():
            return function(tensor, *args, **kwargs)

    _on_array = _on_numpy


def _attribute(getter: Any, tensor: Tensor) -> Any:
    match getattr(getter.__self__, "__name__", ""):
        case "device":
            return device_of(tensor)
        case "is_cuda" | "is_cpu" as name:
            return device_of(tensor).type == name.removeprefix("is_")
    return getter(tensor)


def _cuda_functions(machine: Machine) -> dict[str, Any]:
    """What replaces the functions of `torch.cuda`."""

    @contextlib.contextmanager
    def stream(chosen: Stream) -> Iterator[None]:
        before = machine.thread.streams
        machine.thread.streams = before | {chosen.device: chosen}
        try:
            yield
        finally:
            machine.thread.streams = before

    def of_machine(kind: type) -> type:
        return type(kind.__name__, (kind,), {"__init__": functools.partialmethod(kind.__init__, machine)})

    def set_device(device: Any) -> None:
        machine.thread.index = machine.resolve(device).index

    @contextlib.contextmanager
    def device(chosen: Any) -> Iterator[None]:
        before = machine.thread.index
        set_device(chosen)
        try:
            yield
        finally:
            machine.thread.index = before

    return {
        "device": device,
        "is_available": lambda: False,  # a CUDA build may answer from `device_count`
        "Event": of_machine(Event),
        "Stream": of_machine(Stream),
        "stream": stream,
        "current_stream": machine.current_stream,
        "default_stream": machine.default_stream,
        "synchronize": machine.synchronize,
        "device_count": lambda: machine.num_gpus,
        "current_device": lambda: machine.thread.index,
        "set_device": set_device,
        "is_bf16_supported": lambda including_emulation=True: (
            False
        ),  # slow on most processors, and an LSTM lacks it
        "get_rng_state": lambda device="cuda": torch.get_rng_state(),
        "set_rng_state": lambda state, device="cuda": torch.set_rng_state(state),
    }


def _group_by_device(lists: list[list[Any]], with_indices: bool) -> dict[Any, Any]:
    """For optimizers and clipping, which ask PyTorch's C++ for the devices of many tensors at once."""
    places = collections.defaultdict(list)
    for index, tensor in enumerate(lists[0]):
        places[tensor.device, tensor.dtype].append(index)
    return {
        key: ([[one[i] for i in indices] if one else [] for one in lists], indices if with_indices else [])
        for key, indices in places.items()
    }


class _Generator(torch.Generator):
    def __new__(cls, device: Any = "cpu") -> _Generator:
        made = super().__new__(cls)
        made.pretended = torch.device(device)
        return made

    def __init__(self, device: Any = "cpu") -> None:
        pass

    @property
    def device(self) -> torch.device:
        return self.pretended


def _on_cpu_instead(function: Callable[..., Any]) -> Callable[..., Any]:
    """For what takes the type of a device, as autocast does."""

    @functools.wraps(function)
    def translated(*args: Any, **kwargs: Any) -> Any:
        def translate(value: Any) -> Any:
            return "cpu" if isinstance(value, str) and value == "cuda" else value

        return function(*map(translate, args), **{key: translate(value) for key, value in kwargs.items()})

    return translated


@contextlib.contextmanager
def pretended_cuda(num_gpus: int = 2) -> Iterator[Machine]:
    """Pretend that this machine has GPUs. Fails in the end if there was a `DeviceFault` that somebody caught."""
    machine, of_thread = Machine(num_gpus), threading.local()
    start_thread, run_engine = threading.Thread.start, torch.autograd._engine_run_backward

    @contextlib.contextmanager
    def in_this_thread() -> Iterator[None]:
        operators = _Operators(machine)
        of_thread.calls = _Calls(machine, operators)
        with operators, of_thread.calls:
            yield

    def start(thread: threading.Thread) -> None:
        thread.run = in_this_thread()(thread.run)  # type: ignore[method-assign]
        start_thread(thread)

    def _run_backward(*args: Any, **kwargs: Any) -> Any:
        """A mode is off within the call that it handles, but hooks and backward functions in Python need it."""
        with of_thread.calls:
            return run_engine(*args, **kwargs)

    def record_stream(tensor: Tensor, stream: Stream) -> None:
        """PyTorch refuses a pretended stream before a mode sees the call."""
        with _unseen():
            machine.record_stream(tensor, stream)

    with (
        mock.patch.object(Tensor, "record_stream", record_stream),
        mock.patch.multiple(torch.cuda, **_cuda_functions(machine)),
        mock.patch.multiple(
            torch,
            Generator=_Generator,
            is_autocast_enabled=_on_cpu_instead(torch.is_autocast_enabled),
            get_autocast_dtype=_on_cpu_instead(torch.get_autocast_dtype),
        ),
        mock.patch.object(torch.autocast, "__init__", _on_cpu_instead(torch.autocast.__init__)),
        mock.patch.object(torch.autograd, "_engine_run_backward", _run_backward),
        mock.patch.object(torch._C, "_group_tensors_by_device_and_dtype", _group_by_device),
        mock.patch.object(torch.backends.cudnn, "is_acceptable", lambda _: False),
        mock.patch.object(threading.Thread, "start", start),
        in_this_thread(),
    ):
        yield machine
    assert not machine.faults, machine.faults
