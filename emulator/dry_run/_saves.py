"""Keeps the placeholders of a dry run out of the user's checkpoints.

The script's ``dcp.save`` and Megatron's ``dist_checkpointing.save`` write nothing, and a Trainer saves only
into the dry run's folder.
"""

import inspect
import os
import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist

from ftruntime.system.after_import import when_imported

from ..gpu.cuda_module import replace
from ..gpu.machine import Machine
from .user_tests import is_testing, note_placeholders

DCP: Final = "torch.distributed.checkpoint"
_NVRX_SAVES: Final = "nvidia_resiliency_ext.checkpointing.async_ckpt.core"
MEGATRON: Final = "megatron.core.dist_checkpointing"
CHECKPOINTS: Final = "FTHSDP_CHECKPOINTS"
FOLDER_EVENTS: Final = frozenset({"os.rename", "os.listdir", "os.scandir", "shutil.rmtree"})


class SkippedSaves:
    """Stands in for the saves of DCP and Megatron, and for a later load of what they skipped.

    Even an empty folder would count as the newest checkpoint, and make a script delete an older one. So the
    folder appears only when the script itself writes into it, lists it or renames it.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._skipped: set[str] = set()
        when_imported(DCP, self._adapt)
        when_imported(f"{MEGATRON}.serialization", self._adapt_megatron)

    def _adapt(self) -> None:
        saver, loader = sys.modules[f"{DCP}.state_dict_saver"], sys.modules[f"{DCP}.state_dict_loader"]
        replace(saver, _save_state_dict=partial(self._save, saver._save_state_dict))
        replace(loader, _load_state_dict=partial(self._load, loader._load_state_dict))
        replace(saver, _ThreadBasedAsyncCheckpointExecutor=_SaveAtOnce)
        replace(saver, _ProcessBasedAsyncCheckpointExecutor=_SaveAtOnce)

    def _adapt_megatron(self) -> None:
        """Megatron writes DCP's files with code of its own."""
        module = sys.modules[f"{MEGATRON}.serialization"]
        signature, load = inspect.signature(module.save), module.load

        def skip_save(*args: Any, **options: Any) -> Any:
            given = signature.bind(*args, **options).arguments
            self._skip("Megatron's dist_checkpointing.save", given["checkpoint_dir"])
            dist.barrier()
            if not given.get("async_sharded_save"):
                return None
            # Megatron-Core 0.21 has that name only for typing, and returns NVRx's class.
            owner = import_module(_NVRX_SAVES) if module.AsyncRequest is Any else module
            return owner.AsyncRequest(None, (), [])

        def unwrapped(value: Any) -> Any:
            mapping = sys.modules[f"{MEGATRON}.mapping"]
            if isinstance(value, mapping.LocalNonpersistentObject):
                return value.unwrap()
            return value.data if isinstance(value, mapping.ShardedBase) else value

        def skip_load(sharded_state_dict: Any, checkpoint_dir: Any, *args: Any, **options: Any) -> Any:
            if _absolute(checkpoint_dir) not in self._skipped:
                return load(sharded_state_dict, checkpoint_dir, *args, **options)
            note_placeholders()
            self._machine.substitute("Megatron's load of a skipped save", "the state stayed as it was")
            return sys.modules[f"{MEGATRON}.dict_utils"].dict_list_map_outplace(unwrapped, sharded_state_dict)

        replace(module, save=skip_save, load=skip_load)

    def _skip(self, function: str, path: object) -> None:
        self._machine.substitute(function, "the script's checkpoints and exports were not written")
        if not self._skipped:
            self._watch_files()
        self._skipped.add(_absolute(path))

    def _save(
        self, save: Callable[..., Any], state_dict: Any, storage_writer: Any, *args: Any, **options: Any
    ) -> Any:
        if type(storage_writer).__module__.startswith("ftruntime.") or is_testing():  # a test may load it
            return save(state_dict, storage_writer, *args, **options)
        self._skip("dcp.save", _path_of(storage_writer))
        options.update(zip(("process_group", "coordinator_rank", "no_dist"), args, strict=False))
        if dist.is_initialized() and not options.get("no_dist"):  # a save that a rank misses still hangs
            dist.barrier(options.get("process_group"))
        return sys.modules[DCP].Metadata({})

    def _load(
        self, load: Callable[..., None], state_dict: Any, storage_reader: Any, *args: Any, **options: Any
    ) -> None:
        if _path_of(storage_reader) in self._skipped:
            self._machine.substitute("dcp.load of a skipped save", "the state stayed as it was")
        else:
            load(state_dict, storage_reader, *args, **options)

    def _watch_files(self) -> None:
        open_archive = torch.serialization._open_zipfile_writer

        def open_in_folder(file: Any) -> Any:  # ``torch.save`` opens files without an audit event
            self._make_folder_of(file)
            return open_archive(file)

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in FOLDER_EVENTS or (event == "open" and arguments[2] & os.O_CREAT):
                self._make_folder_of(arguments[0])

        replace(torch.serialization, _open_zipfile_writer=open_in_folder)
        when_imported("safetensors.torch", self._watch_safetensors)
        sys.addaudithook(audit)

    def _watch_safetensors(self) -> None:
        module = sys.modules["safetensors.torch"]
        serialize = module.serialize_file

        def serialize_in_folder(tensors: Any, filename: Any, *args: Any, **options: Any) -> Any:
            self._make_folder_of(filename)
            return serialize(tensors, filename, *args, **options)

        replace(module, serialize_file=serialize_in_folder)

    def _make_folder_of(self, file: object) -> None:
        """Make the folder that is or holds ``file``, if a skipped save would have made it."""
        if not isinstance(file, str | Path):
            return
        path = os.path.abspath(file)
        for folder in (path, os.path.dirname(path)):
            if any(f"{skipped}/".startswith(f"{folder}/") for skipped in list(self._skipped)):
                os.makedirs(folder, exist_ok=True)


class _SaveAtOnce:
    """Stands in for the thread or process of ``dcp.async_save``. A thread would mix its barrier with the
    collectives of training, and a process would not tell the script's which checkpoint was skipped."""

    def execute_save(self, staged: Any, **options: Any) -> Future[Any]:
        state_dict = staged.result() if isinstance(staged, Future) else staged
        saved = Future[Any]()
        saved.set_result(sys.modules[DCP].save(state_dict, **options))
        return saved


def _path_of(storage: object) -> str:
    return _absolute(getattr(storage, "path", None) or getattr(storage, "checkpoint_id", ""))


def _absolute(given: object) -> str:
    path = str(given)
    return os.path.abspath(path) if path and "://" not in path else path


def confine_trainer(checkpoints: Path) -> None:
    """Let each Trainer use only ``checkpoints``, even if the script sets FTHSDP_CHECKPOINTS itself."""
    from ftruntime.train.job import Job
    from ftruntime.train.membership.restarts import Restarts

    begin = Job._begin

    def begin_confined(job: Job, given: Any) -> None:
        if os.environ.get(CHECKPOINTS):
            os.environ[CHECKPOINTS] = str(checkpoints)
        begin(job, given)

    replace(Job, _begin=begin_confined)
    replace(Restarts, _own_place=lambda restarts: str(checkpoints), _places=lambda restarts: [checkpoints])
