"""Python side of the emulated GPU: ``torch.cuda`` with four devices, and gloo in place of NCCL.

Import this module before torch. ``EMULATED_GPU_LIBRARY`` is the path of the compiled ``device.cpp``.

A real device type makes both foedus and torch take their CUDA branches. A PrivateUse1 device would miss every
``== "cuda"`` test, fake tensors have no values, and a tensor subclass changes torch's choice of optimizer kernels.
"""

import collections
import contextlib
import ctypes
import functools
import os
import subprocess
import sys
import tempfile
from types import SimpleNamespace

os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
_library = ctypes.CDLL(os.environ["EMULATED_GPU_LIBRARY"])  # torch looks for its CUDA hooks only once, at import
_library.emulated_count.restype = ctypes.c_int64
_library.emulated_recover.restype = ctypes.c_bool

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils._pytree import tree_leaves, tree_map_only  # noqa: E402

MEMORY_BYTES = 16 << 30
_COUNTERS = ("synchronisations", "bytes_to_host", "bytes_to_device", "kernels")
_counted = collections.Counter()
_NO_OPS = ("_lazy_init", "synchronize", "empty_cache", "set_stream", "set_rng_state", "manual_seed", "manual_seed_all")


def read_counters():
    """Return the device's counters and reset them."""
    counters = _peek_counters()
    _counted.clear()
    return counters


def _peek_counters():
    _counted.update({name: _library.emulated_count(index) for index, name in enumerate(_COUNTERS)})
    return {name: _counted[name] for name in (*_COUNTERS, "replays")}


def recover():
    """Return whether a device-side assertion has disabled the device, and enable it. A real one needs a new process."""
    return _library.emulated_recover()


def _no_op(*_args, **_kwargs):
    pass


def _count_devices():
    return sum(name in ("0", "1", "2", "3") for name in os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(","))


def _exchange_device(device):
    previous = _library.emulated_device(-1)
    index = device if isinstance(device, int) else torch.device(device).index
    _library.emulated_device(-1 if index is None else index)
    return previous


class _Stream(torch.Stream):
    def __new__(cls, *_args, **_kwargs):
        return super().__new__(cls, device="cuda")


class _Event(torch.Event):
    def __new__(cls, *_args, **_kwargs):
        return super().__new__(cls, device="cuda")


class _Graph(TorchDispatchMode):
    """Repeats operators on the memory that they had in the capture. As with CUDA, that computes and reads nothing."""

    def __init__(self):
        super().__init__()
        self.calls = []

    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        given = {one.untyped_storage()._cdata for one in tree_leaves((args, kwargs)) if torch.is_tensor(one)}
        new = [
            one if torch.is_tensor(one) and one.untyped_storage()._cdata not in given else None
            for one in tree_leaves(result)
        ]
        if (func._schema.is_mutable and torch.Tag.inplace_view not in func.tags) or any(one is not None for one in new):
            self.calls.append((func, *tree_map_only(torch.Tensor, torch.detach, (args, kwargs or {}, new))))
        return result

    def pool(self):
        return None

    def replay(self):
        _counted["replays"] += 1
        for func, args, kwargs, kept in self.calls:
            for target, values in zip(kept, tree_leaves(func(*args, **kwargs)), strict=True):
                if target is not None:
                    target.copy_(values)


@contextlib.contextmanager
def _capture(graph, *_args):
    before = _peek_counters()
    with graph:
        yield
    if any(_peek_counters()[name] != before[name] for name in _COUNTERS[:3]):
        raise RuntimeError("operation not permitted when stream is capturing")
    for *_, kept in graph.calls:
        for target in kept:
            if target is not None:
                target.zero_()


_properties = SimpleNamespace(
    name="Emulated A100", total_memory=MEMORY_BYTES, major=8, minor=0, multi_processor_count=1
)
vars(torch.cuda).update(
    {name: lambda *_args, **_kwargs: None for name in _NO_OPS},  # Dynamo needs a distinct function for each name
    _initialized=True,
    is_available=lambda: _count_devices() > 0,
    is_bf16_supported=lambda *_args, **_kwargs: True,
    is_current_stream_capturing=lambda: False,
    device_count=_count_devices,
    current_device=lambda: _library.emulated_device(-1),
    set_device=lambda device: _exchange_device(device),
    _exchange_device=_exchange_device,
    _maybe_exchange_device=_exchange_device,
    get_rng_state=lambda *_args: torch.zeros(16, dtype=torch.uint8),
    get_device_properties=lambda *_args: _properties,
    set_per_process_memory_fraction=lambda *_args: None,
    mem_get_info=lambda *_args: (MEMORY_BYTES, MEMORY_BYTES),
    max_memory_allocated=lambda *_args: 0,
    memory_reserved=lambda *_args: 0,
    memory_allocated=lambda *_args: 0,
    CUDAGraph=_Graph,
    graph=_capture,
    Stream=_Stream,
    Event=_Event,
    current_stream=lambda device=None: _Stream(),
    stream=lambda _stream: contextlib.nullcontext(),
)

for _name in ("copy_", "convolution", "convolution_backward", "native_group_norm", "native_layer_norm"):
    _library.emulated_route(b"aten", _name.encode())
for _name in torch._C._dispatch_get_all_op_names():
    if _name.startswith("c10d::"):
        _library.emulated_route(b"c10d", _name.encode())

_torch_resize, _torch_init, _torch_all_reduce = torch.UntypedStorage.resize_, dist.init_process_group, dist.all_reduce


def _resize(storage, size):
    if storage.device.type != "cuda":
        return _torch_resize(storage, size)
    _library.emulated_resize(ctypes.c_void_p(storage._cdata), ctypes.c_size_t(size))
    return storage


def _all_reduce(tensor, op=dist.ReduceOp.SUM, group=None, async_op=False):
    """Reduce synchronously, because gloo's future would hold the tensor's CPU alias."""
    if not (async_op and tensor.is_cuda):
        return _torch_all_reduce(tensor, op, group, async_op)
    _torch_all_reduce(tensor, op, group)
    done = torch.futures.Future()
    done.set_result([tensor])
    return SimpleNamespace(wait=_no_op, is_completed=lambda: True, get_future=lambda: done)


def _add_biases(by_input, by_hidden, input_bias, hidden_bias):
    return (by_input, by_hidden) if input_bias is None else (by_input + input_bias, by_hidden + hidden_bias)


def _gru_cell(by_input, by_hidden, state, input_bias=None, hidden_bias=None):
    by_input, by_hidden = _add_biases(by_input, by_hidden, input_bias, hidden_bias)
    reset, update, _ = (by_input + by_hidden).sigmoid().chunk(3, 1)
    new = (by_input.chunk(3, 1)[2] + reset * by_hidden.chunk(3, 1)[2]).tanh()
    return new.lerp(state, update), new


def _lstm_cell(by_input, by_hidden, cell, input_bias=None, hidden_bias=None):
    gates = torch.add(*_add_biases(by_input, by_hidden, input_bias, hidden_bias))
    admit, forget, _, emit = gates.sigmoid().chunk(4, 1)
    cell = forget * cell + admit * gates.chunk(4, 1)[2].tanh()
    return emit * cell.tanh(), cell, gates


@functools.cache
def _compile(code, name, num_inputs, scalar_types, num_outputs):
    """Compile a jiterator function into a loop over the rows of two float64 matrices."""
    scalars = "".join(f", {kind} s{n}" for n, kind in enumerate(scalar_types))
    arguments = [f"in[{n} * size + i]" for n in range(num_inputs)] + [f"s{n}" for n in range(len(scalar_types))]
    arguments += [f"out[{n} * size + i]" for n in range(num_outputs)]
    source = f"""#include <math.h>
        {code}
        extern "C" void run(long size, double* in, double* out{scalars}) {{
            for (long i = 0; i < size; i++) {name}<double>({", ".join(arguments)});
        }}"""
    with tempfile.TemporaryDirectory() as folder:
        command = ["g++", "-std=c++17", "-O1", "-shared", "-fPIC", "-xc++", "-", "-o", f"{folder}/kernel.so"]
        subprocess.run(command, input=source, text=True, check=True)
        return ctypes.CDLL(f"{folder}/kernel.so").run


def _launch(code, name, by_reference, num_outputs, tensors, scalars):
    assert by_reference
    assert {tensor.device for tensor in tensors} == {torch.device("cuda", torch.cuda.current_device())}
    inputs = torch.stack(tensors)
    assert inputs.dtype == torch.float64
    outputs = inputs.new_empty(num_outputs, *inputs.shape[1:])
    types = tuple("long" if isinstance(value, int) else "double" for value in scalars.values())
    values = [getattr(ctypes, f"c_{kind}")(value) for kind, value in zip(types, scalars.values(), strict=True)]
    pointers = (ctypes.c_void_p(tensor.data_ptr()) for tensor in (inputs, outputs))
    _compile(code, name, len(tensors), types, num_outputs)(ctypes.c_long(tensors[0].numel()), *pointers, *values)
    return outputs.unbind()


torch._C._cuda_jiterator_compile_and_launch_kernel = _launch

# Without cuDNN, recurrent layers call these kernels, which a CPU lacks.
_kernels = torch.library.Library("aten", "IMPL")
_kernels.impl("_thnn_fused_gru_cell", _gru_cell, "AutogradCUDA")
_kernels.impl("_thnn_fused_lstm_cell", _lstm_cell, "AutogradCUDA")

torch.UntypedStorage.resize_ = _resize
dist.all_reduce = _all_reduce
dist.init_process_group = lambda backend, **options: _torch_init(backend.replace("nccl", "gloo"), **options)
dist.Logger.set_runtime_stats_and_log = _no_op  # DDP has no timer for this device

sys.modules["bitsandbytes"] = None  # PEFT imports it if it is installed, and it then needs a real CUDA build

# After a fork, torch rebuilds its thread pool at the first use, for which autograd's device threads would race.
os.register_at_fork(after_in_child=lambda: torch.set_num_threads(1))
