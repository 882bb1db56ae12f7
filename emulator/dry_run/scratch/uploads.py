"""Drops and notes what a script's libraries would write to buckets, model hubs and trackers. Reads work."""

from __future__ import annotations

import functools
import inspect
import os
import re
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from ftruntime.system.after_import import when_imported

from .folder import DROPPED, current

# These write to local files, or through another file system.
LOCAL_PROTOCOLS: Final = frozenset(
    "file local memory zip dir generic asyncwrapper cached blockcache filecache simplecache".split()
)
# The methods of fsspec that write, with the position of the remote path among their arguments.
FSSPEC_WRITES: Final = {
    **dict.fromkeys("pipe pipe_file touch rm rm_file rmdir mkdir makedirs merge setxattr".split(), 0),
    **dict.fromkeys("put put_file cp_file copy mv mv_file".split(), 1),
}
HUB_WRITES: Final = re.compile(
    r"(create|upload|preupload|update|delete|permanently|move|duplicate|merge|super_squash|add)_\w+"
    r"|copy_files|batch_bucket_files|sync_bucket"
)
# These read the repository that they have just created, so they are dropped whole.
PUSHING_CLASSES: Final = {
    "transformers.utils.hub": ("PushToHubMixin",),
    "datasets": ("Dataset", "DatasetDict", "IterableDataset", "IterableDatasetDict"),
}
# It serves every step of an upload in parts.
S3_ANSWER: Final = {
    "ResponseMetadata": {"HTTPStatusCode": 200},
    "ETag": '"0"',
    "UploadId": "0",
    "CopyPartResult": {"ETag": '"0"'},
}

Call = Callable[..., Any]
# Takes a call's arguments. Returns where it would write and the result in its place, or None for a read.
Drop = Callable[..., "tuple[str, object] | None"]


def drop_uploads() -> None:
    """Adapt each library as soon as it is imported. Outside a scratch folder it behaves as before."""
    when_imported("fsspec.spec", _adapt_fsspec)
    when_imported("botocore.client", functools.partial(_adapt_botocore, "botocore.client", "BaseClient"))
    when_imported(
        "aiobotocore.client", functools.partial(_adapt_botocore, "aiobotocore.client", "AioBaseClient")
    )
    when_imported("huggingface_hub.hf_api", _adapt_hub)
    when_imported("wandb", _adapt_wandb)
    for module in PUSHING_CLASSES:
        when_imported(module, functools.partial(_adapt_pushes, module))


def _note(target: str) -> None:
    if target and (scratch := current()):
        scratch.note(DROPPED, re.sub(r"(?<=://)[^/]*@|\?.*", "", target))  # without its password or signature


def _are_dropped() -> bool:
    return (scratch := current()) is not None and not scratch.keeps_uploads


def _intercept(owner: object, name: str, drop: Drop) -> None:
    """Let ``drop`` decide on each call of a function or coroutine of ``owner``, if that has one."""
    original: Call | None = getattr(owner, name, None)
    if original is None:
        return

    def instead(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, object] | None:
        if dropped := _are_dropped() and drop(*args, **kwargs):
            _note(dropped[0])
        return dropped or None

    def call(*args: Any, **kwargs: Any) -> object:
        return dropped[1] if (dropped := instead(args, kwargs)) else original(*args, **kwargs)

    async def call_later(*args: Any, **kwargs: Any) -> object:
        return dropped[1] if (dropped := instead(args, kwargs)) else await original(*args, **kwargs)

    setattr(
        owner, name, functools.wraps(original)(call_later if inspect.iscoroutinefunction(original) else call)
    )


def _adapt_fsspec() -> None:
    """Adapt each file system when it is made, since an asynchronous one gets its methods only then."""
    kind: Any = type(sys.modules["fsspec.spec"].AbstractFileSystem)
    make = kind.__call__

    def make_adapted(*args: Any, **kwargs: Any) -> object:
        system = make(*args, **kwargs)
        protocols = [system.protocol] if isinstance(system.protocol, str) else system.protocol
        if "_open" not in vars(system) and not LOCAL_PROTOCOLS.intersection(protocols):  # they are cached
            _intercept(system, "_open", functools.partial(_opened, system))
            for name, position in FSSPEC_WRITES.items():
                for each in (name, f"_{name}"):
                    _intercept(system, each, functools.partial(_written, system, name, position))
        return system

    kind.__call__ = make_adapted


def _opened(system: Any, path: str, mode: str = "rb", *args: Any, **kwargs: Any) -> tuple[str, object] | None:
    if not set("wax+") & set(mode):
        return None
    file: Any = tempfile.NamedTemporaryFile()  # noqa: SIM115 (archives seek, so /dev/null would not do)
    file.commit = file.discard = lambda: None  # for a transaction
    return system.unstrip_protocol(path), file


def _written(system: Any, name: str, position: int, /, *args: Any, **kwargs: Any) -> tuple[str, object]:
    path = args[position] if len(args) > position and isinstance(args[position], str) else ""
    return "" if name in ("mkdir", "makedirs") else system.unstrip_protocol(path), None


def _adapt_botocore(module: str, client: str) -> None:
    def drop(own: Any, operation_name: str, api_params: dict[str, Any]) -> tuple[str, object] | None:
        service = own.meta.service_model
        if service.service_name != "s3" or operation_name == "SelectObjectContent":
            return None
        if service.operation_model(operation_name).http["method"] in ("GET", "HEAD"):
            return None
        return f"s3://{api_params.get('Bucket', '')}/{api_params.get('Key', '')}", dict(S3_ANSWER)

    _intercept(getattr(sys.modules[module], client), "_make_api_call", drop)


def _adapt_hub() -> None:
    hub = sys.modules["huggingface_hub.hf_api"]
    for name in filter(HUB_WRITES.fullmatch, dir(hub.HfApi)):
        _intercept(hub.HfApi, name, functools.partial(_sent_to_hub, name))
        if hasattr(hub, name):  # a method of its default client, which is bound already
            setattr(hub, name, getattr(hub.api, name))


def _adapt_pushes(module: str) -> None:
    for name in PUSHING_CLASSES[module]:
        _intercept(
            getattr(sys.modules[module], name, None), "push_to_hub", functools.partial(_sent_to_hub, "")
        )


def _sent_to_hub(name: str, own: object, /, *args: Any, **kwargs: Any) -> tuple[str, object]:
    hub = sys.modules["huggingface_hub.hf_api"]
    repository = str(kwargs.get("repo_id") or next((each for each in args if isinstance(each, str)), ""))
    whole = repository if repository.count("/") == 1 else f"user/{repository.rpartition('/')[2] or 'model'}"
    url = f"{hub.constants.ENDPOINT}/{whole}"
    result = hub.CommitInfo(commit_url=f"{url}/commit/0", commit_message="", commit_description="", oid="0")
    if kwargs.get("run_as_future"):
        done, result = result, Future[object]()
        result.set_result(done)
    return f"hf://{repository}", hub.RepoUrl(url) if name == "create_repo" else result


def _adapt_wandb() -> None:
    """WANDB_MODE is set, but a script's own argument would override it."""
    wandb: Any = sys.modules["wandb"]
    if (init := getattr(wandb, "init", None)) is None:  # it is the folder of that name, without the library
        return

    @functools.wraps(init)
    def init_without_server(*args: Any, **kwargs: Any) -> object:
        mode = kwargs.get("mode") or os.environ.get("WANDB_MODE", "")
        if not _are_dropped() or "offline" in mode or kwargs.get("mode") == "disabled":
            return init(*args, **kwargs)
        _note("W&B")
        run = init(*args, **kwargs | {"mode": "disabled"})
        place = {name: kwargs[name] for name in ("entity", "project") if kwargs.get(name)}

        def read_artifact(artifact_or_name: Any, type: str | None = None, **others: Any) -> object:
            is_named = isinstance(artifact_or_name, str)
            return wandb.Api(place).artifact(artifact_or_name, type) if is_named else artifact_or_name

        run.use_artifact = wandb.use_artifact = read_artifact  # a disabled run returns None
        return run

    wandb.init = init_without_server
