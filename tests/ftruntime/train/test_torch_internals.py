"""The list of torch's private names is complete, and a torch that lacks one is refused."""

import ast
import re
import sys
from pathlib import Path

import pytest
import torch.distributed.pipelining

from fthsdp import ConfigError
from ftruntime.train import torch_internals

RUNTIME = Path(torch_internals.__file__).parents[1]
SOURCES = {file: file.read_text() for file in RUNTIME.rglob("*.py")}
BY_NAME = ("getattr", "hasattr")
OF_OTHERS = {"_asdict", "_bindings", "_distributed", "_exit", "_fields", "_indices", "_replace"}
OF_OTHERS |= {"_getframe", "_inheriting", "_run_module_as_main"}  # of Python
OF_OTHERS |= {"_SimpleCData", "_callmethod", "_wrapper"}  # of its ctypes and multiprocessing
OF_OTHERS |= {"_ex_iterable", "_starting_state_dict"}  # of datasets
OF_OTHERS |= {"_datasets"}  # of litdata; those below are of mosaicml-streaming
OF_OTHERS |= {"_next_epoch", "_parallel_rank_world", "_shared_barrier", "_shm_prefix_int"}
OF_OTHERS |= {"_unique_rank_world"}
OF_OTHERS |= {"_fthsdp_wrappers"}  # our own mark on a wrapper


def private_names(tree):
    """Yield the private attributes that are used on something other than ``self``, also through getattr."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "cls", "super()"):
            yield from re.findall(r"^_[^_].*", node.attr)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in BY_NAME:
            yield from re.findall(r"^'(_[^_].*)'$", ast.unparse(node.args[1]))


def test_every_private_name_that_the_runtime_uses_is_listed():
    own = re.findall(r"(?:def |self\.|^ +)(_\w+)(?:\(self|:| =)", "".join(SOURCES.values()), re.M)
    known = {*re.findall(r"\w+", " ".join(torch_internals.NAMES.values())), *OF_OTHERS, *own}
    with_torch = {
        file: ast.parse(text)
        for file, text in SOURCES.items()
        if "train" in file.parts or "import torch" in text
    }
    used = {(name, file.name) for file, tree in with_torch.items() for name in private_names(tree)}
    assert not {(name, file) for name, file in used if name not in known}, "add these to NAMES"


def test_only_the_list_imports_private_modules_of_torch():
    private = re.compile(r"^ *(from|import) torch(\S*\._|\S* import .*\b_)", re.M)
    assert [file.name for file, text in SOURCES.items() if private.search(text)] == ["torch_internals.py"]


def test_this_torch_has_all_names_and_one_that_lacks_a_name_is_refused(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    torch_internals.check_torch()
    monkeypatch.delattr(torch.nn.utils.clip_grad, "_clip_grads_with_norm_")
    monkeypatch.setitem(torch_internals.NAMES, "torch.gone:Class", "_name")
    with pytest.raises(
        ConfigError, match=r"^torch \S+ lacks \S+_clip_grads_with_norm_ and 1 more .*: install"
    ):
        torch_internals.check_torch()
