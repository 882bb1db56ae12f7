"""All that the user docs show exists. They are README.md, docs/, examples/ and each command's help.

``test_docs.py`` checks links and files, and parses the pages' command lines.
"""

import ast
import importlib.util
import inspect
import pkgutil
import re
import textwrap
from functools import cache
from pathlib import Path

import click
import pytest

from fthsdp import ConfigError
from fthsdp.cli import main
from ftruntime.protocol.config import SETTINGS

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("fthsdp", "ftruntime", "faultinject", "conformance", "emulator")
OURS = "|".join(PACKAGES)
DOTTED = re.compile(rf"(?<![\w./-])(?:{OURS})(?:\.[A-Za-z_]\w*)+(?![\w/-])")
COMMAND = re.compile(rf"(?<![\w./-])(fthsdp [a-z]+|(?<=-m )(?:{OURS})[\w.]+)(?![\w/-])([^\n|&;`#]*)")
FLAG = re.compile(r"(?<!\S)--[a-z][a-z-]*[a-z](?![\w.-])")
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.M | re.S)
# The manual gives objects of these classes the same names on every page.
OBJECTS = {"job": ("fthsdp.Trainer", "fthsdp.Job", "fthsdp.megatron.MegatronJob"), "step": ("fthsdp.Step",)}
FILE_TYPES = ("json", "toml", "yaml")  # as in job.yaml
SLURM_FLAGS = {"--gpus-per-node", "--dependency"}

pytestmark = pytest.mark.slow


@cache
def resolved(path):
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return None
    except ConfigError:  # the module of an adapter whose framework has an environment of its own
        return importlib.util.find_spec(path)


@cache
def members(kind):
    """Return the names that a class or its instances have."""
    found = set(dir(kind))
    for base in kind.__mro__:
        found |= set(inspect.get_annotations(base))
        if base.__module__.partition(".")[0] in PACKAGES:
            found |= set(re.findall(r"self\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(base)))
    return found


def has_name(path):
    holder, _, name = path.rpartition(".")
    owner = resolved(holder)
    return name in members(owner) if isinstance(owner, type) else resolved(path) is not None


def takes(path, keyword):
    parameters = inspect.signature(resolved(path)).parameters
    return keyword in parameters or any(one.kind is one.VAR_KEYWORD for one in parameters.values())


@cache
def source(folders=PACKAGES):
    return "\n".join(file.read_text("utf-8") for name in folders for file in (ROOT / name).rglob("*.py"))


def commands(command=main):
    """Yield a command and all below it."""
    yield command
    context = click.Context(command)
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        yield from commands(command.get_command(context, name))


def flags_of(*found):
    return {"--help"} | {flag for one in found for p in one.params for flag in p.opts + p.secondary_opts}


@cache
def torchrun_flags():
    from torch.distributed.run import get_args_parser

    return set(get_args_parser()._option_string_actions)


def missing_in_program(text):
    """Yield the names, keywords and settings that Python code uses, and that the product lacks."""
    try:
        nodes = list(ast.walk(ast.parse(textwrap.dedent(text))))
    except SyntaxError:  # an excerpt, whose dotted names are still checked
        return
    paths = {name: name for name in PACKAGES}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] in PACKAGES:
            paths |= {one.asname or one.name: f"{node.module}.{one.name}" for one in node.names}
    yield from (path for path in paths.values() if "." in path and not has_name(path))
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        first, dot, rest = ast.unparse(call.func).partition(".")
        if first not in paths or not re.fullmatch(r"[\w.]*", rest):
            continue
        if not has_name(path := paths[first] + dot + rest):
            yield path
            continue
        for one in call.keywords:
            if one.arg and not takes(path, one.arg):
                yield f"{path}({one.arg}=)"
            if one.arg == "config" and isinstance(one.value, ast.Dict):
                known = members(resolved("fthsdp.Config")) | {key.partition(".")[0] for key in SETTINGS}
                keys = (key.value for key in one.value.keys if isinstance(key, ast.Constant))
                yield from (f"config {key}" for key in keys if key not in known)


def missing_in_commands(code):
    for words, rest in COMMAND.findall(code.replace("\\\n", " ")):
        if words.startswith("fthsdp "):
            command = main.get_command(click.Context(main), words.split()[1])
            known = flags_of(*commands(command)) | torchrun_flags() if command else set()
        else:
            command = resolved(words)
            known = {flag for flag in FLAG.findall(rest) if f'"{flag}"' in source()}
        own = re.split(r" -- |\.py\b", rest)[0]  # what follows belongs to the user's script
        yield from (f"{words} {flag}" for flag in FLAG.findall(own) if flag not in known)
        if command is None and not words.startswith("fthsdp "):
            yield words


def missing(name, text):
    """Return what the file ``name`` shows in ``text``, and the product lacks."""
    code, programs, spans = text, [text] * name.endswith(".py"), []
    if name.endswith(".md"):
        blocks = FENCE.findall(text)
        spans = re.findall(r"`([^`\n]+)`", FENCE.sub("", text))
        code = "\n".join([*spans, *(body for _, body in blocks)])
        added = [re.sub(r"(?m)^-.*\n|^[+ ]", "", body) for kind, body in blocks if kind == "diff"]
        calls = [f"fthsdp.{span}" for span in spans if re.match(r"(Trainer|Job)\(", span)]
        programs = [*(body for kind, body in blocks if kind == "python"), *added, *spans, *calls]
    found = {what for program in programs for what in missing_in_program(program)}
    found |= set(missing_in_commands(code))
    entry_point_groups = re.findall(r'"(fthsdp\.\w+)"', source())
    found |= {path for path in DOTTED.findall(code) if not has_name(path) and path not in entry_point_groups}
    found |= {variable for variable in re.findall(r"FTHSDP_[A-Z_]*[A-Z]", text) if variable not in source()}
    for holder, member in re.findall(r"(?<![\w./-])(job|step)\.([a-z_]+)\b(?![./])", code):
        if member not in FILE_TYPES and not any(has_name(f"{kind}.{member}") for kind in OBJECTS[holder]):
            found.add(f"{holder}.{member}")
    known = flags_of(*commands()) | torchrun_flags() | SLURM_FLAGS
    bare = {flag for span in spans if span.startswith("--") for flag in FLAG.findall(span)}
    return found | {flag for flag in bare - known if f'"{flag}"' not in source((*PACKAGES, "examples"))}


def test_all_that_the_user_docs_show_exists():
    examples = (file for file in (ROOT / "examples").rglob("*.*") if "__pycache__" not in file.parts)
    files = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *examples]
    texts = {str(file.relative_to(ROOT)): file.read_text("utf-8") for file in files if file.is_file()}
    texts |= {f"{one.name} --help": one.get_help(click.Context(one)) for one in commands()}
    gone = [f"{name}: {what}" for name, text in texts.items() for what in sorted(missing(name, text))]
    assert not gone, "\n".join(gone)


@pytest.mark.parametrize(
    ("shown", "gone"),
    [
        ("`ftruntime.stores.Seat`", "ftruntime.stores.Seat"),
        ("```python\nfrom fthsdp import Trainee\n```", "fthsdp.Trainee"),
        ("`Trainer(model, optimizer, epoch=3)`", "fthsdp.Trainer(epoch=)"),
        ("```diff\n+job = fthsdp.Trainer(m, o, config={'replica': 2})\n```", "config replica"),
        ("`step.forward(x)`", "step.forward"),
        ("`FTHSDP_REPLICA_COUNT`", "FTHSDP_REPLICA_COUNT"),
        ("```sh\nfthsdp status run \\\n  --hosts-only\n```", "fthsdp status --hosts-only"),
        ("`python -m ftruntime.stores.served`", "ftruntime.stores.served"),
        ("`--replica-count 3`", "--replica-count"),
    ],
)
def test_what_a_page_shows_and_the_product_lacks_is_noticed(shown, gone):
    assert missing("page.md", shown) == {gone}
