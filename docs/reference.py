"""Makes the reference pages from docstrings and command definitions. ``docs/diagrams.py`` calls it."""

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import click
import msgspec

import fthsdp
from docs.variables import GROUPS
from fthsdp.cli import COMMANDS, main
from ftruntime.protocol import config
from ftruntime.protocol.setting import Scope

ROW = re.compile(r"([a-z_]+(?:, [a-z_]+)*): {2,}(\S.*)")  # "name, name:  text" in a docstring
FIRST = ("Trainer", "Job", "Step", "Update", "replica_mesh", "local_device")  # the others follow by alphabet
WITH_METHODS = ("Job", "Step")
FOR_THE_RUNTIME = ("gradient_arrived", "finish")  # methods that scripts do not call
# The top of commands.md explains the options that have these texts.
COMMON_HELP = ("One JSON object on standard output, and nothing else.", "No progress.")


def plain(text: str) -> str:
    """Turn docstring text into Markdown, in which pages that it names are links."""
    text = text.replace("``", "`")
    return re.sub(r"(?<![\w/`])docs/([\w/-]+)\.md", r"[\1](\1.md)", text)


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, *([cell.replace("|", "\\|") for cell in row] for row in rows)]
    head, *body = ("| " + " | ".join(line) + " |" for line in lines)
    return "\n".join([head, "|" + "---|" * len(headings), *body])


def _split(paragraph: str) -> tuple[list[str], list[list[str]], list[str]]:
    """Split a docstring's paragraph into the lines before its rows, the rows, and the lines after them."""
    before: list[str] = []
    rows: list[list[str]] = []
    after: list[str] = []
    for line in paragraph.splitlines():
        if match := ROW.match(line):
            rows.append([match[1], match[2]])
        elif rows and line.startswith("  "):
            rows[-1][1] += f" {line.strip()}"
        else:
            (after if rows else before).append(line.strip())
    return before, rows, after


def _markdown(docstring: str) -> Iterator[str]:
    for paragraph in docstring.split("\n\n"):
        if paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
            continue
        before, rows, after = _split(paragraph)
        cells = [(re.sub(r"\w+", r"`\g<0>`", names), plain(text)) for names, text in rows]
        parts = [
            plain("\n".join(before)),
            table(["name", "meaning"], cells) if rows else "",
            plain("\n".join(after)),
        ]
        yield from filter(None, parts)


# -- the Python interface ------------------------------------------------------------------------------


def _signature(name: str, function: Any) -> str:
    """Return a call with its defaults, without annotations, wrapped to the width of a page."""
    whole = inspect.signature(function)
    kept = [p.replace(annotation=p.empty) for p in whole.parameters.values() if p.name != "self"]
    call = f"{name}{whole.replace(parameters=kept, return_annotation=whole.empty)}"
    return "```text\n" + textwrap.fill(call, 100, subsequent_indent="    ") + "\n```"


def _members(name: str, cls: type) -> Iterator[str]:
    for member, value in vars(cls).items():
        is_property = isinstance(value, property)
        public = not member.startswith("_") and member not in FOR_THE_RUNTIME
        if public and (is_property or inspect.isfunction(value)) and value.__doc__:
            yield f"### {name}.{member}"
            if not is_property:
                yield _signature(member, value)
            yield from _markdown(inspect.getdoc(value) or "")


def python_interface() -> str:
    """Describe every name that the package ``fthsdp`` exports."""
    parts = []
    for name in [*FIRST, *sorted(set(fthsdp.__all__) - set(FIRST))]:
        value = getattr(fthsdp, name)
        parts.append(f"## {name}")
        call = value.__init__ if isinstance(value, type) else value
        if inspect.isfunction(call) and name != "Step":  # only the Trainer makes steps
            parts.append(_signature(name, call))
        parts += _markdown(inspect.getdoc(value) or "")
        if name in WITH_METHODS:
            parts += _members(name, value)
    return "\n\n".join(parts)


def meanings(struct: type[msgspec.Struct]) -> dict[str, str]:
    """Return what the docstring of ``struct`` says about each field; "" if it says nothing."""
    paragraphs = (inspect.getdoc(struct) or "").split("\n\n")
    rows = [row for paragraph in paragraphs for row in _split(paragraph)[1]]
    said = {name: text for names, text in rows for name in names.split(", ")}
    return {name: said.get(name, "") for name in struct.__struct_fields__ if name not in config.RETIRED}


def settings_table(name: str) -> str:
    """List the keys, defaults and meanings of one struct of the configuration."""
    struct = getattr(config, name)
    said = meanings(struct)
    rows = []
    for field in (one for one in msgspec.structs.fields(struct) if one.name in said):
        default = "a table" if isinstance(field.default, msgspec.Struct) else f"`{field.default!r}`"
        rows.append((f"`{field.name}`", default, plain(said[field.name])))
    return table(["key", "default", "what it is"], rows)


def scopes_table() -> str:
    """List what a change of each key of ``Trainer(config=...)`` does, by its declared scope."""
    effects = {
        Scope.OWN: ("The new value applies.", "The replica uses its own value."),
        Scope.SHARED: ("The new value applies.", "The replica keeps the job's value, and says so."),
        Scope.STATE: ("A new run begins with the newest checkpoint.", "The replica exits, with both values."),
    }
    names: dict[Scope, dict[str, None]] = {scope: {} for scope in effects}
    for path, setting in config.SETTINGS.items():
        if not (setting.derived or path in config.RETIRED):
            names[setting.scope][f"`{setting.argument or path.partition('.')[0]}`"] = None
    rows = [(", ".join(names[scope]), *effect) for scope, effect in effects.items()]
    return table(["setting", "when the whole job starts again", "when one replica restarts"], rows)


# -- commands and variables ----------------------------------------------------------------------------


def _meaning(help_text: str) -> str:
    """Return an option's help on one line, without the empty default that click shows."""
    return plain(" ".join(help_text.split())).removesuffix(' [default: ""]')


def _command(context: click.Context) -> Iterator[str]:
    """Describe a command as its ``--help`` does, and then the commands below it."""
    command = context.command
    yield f"## {context.command_path}"
    options = [option for option in command.params if isinstance(option, click.Option)]
    common = [f"[{option.opts[-1]}]" for option in options if option.help in COMMON_HELP]
    usage = [context.command_path, *common, *command.collect_usage_pieces(context)]
    yield f"```text\n{' '.join(usage)}\n```"
    for text in filter(None, (command.help, command.epilog)):
        for paragraph in inspect.cleandoc(text).split("\n\n"):
            if "\b\n" in paragraph:  # click's mark for a paragraph that it must not wrap
                yield "```text\n" + paragraph.partition("\b\n")[2] + "\n```"
            else:
                yield plain(paragraph)
    records = filter(None, (one.get_help_record(context) for one in options if one.help not in COMMON_HELP))
    if rows := [(f"`{names.removesuffix(' RANGE')}`", _meaning(text)) for names, text in records]:
        yield table(["option", "meaning"], rows)
    yield from _commands_below(context)


def _commands_below(context: click.Context) -> Iterator[str]:
    group = context.command
    if isinstance(group, click.Group):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            assert command is not None
            yield from _command(click.Context(command, context, name, **command.context_settings))


def commands() -> str:
    """Describe every command of ``fthsdp``, after a table of contents."""
    root = click.Context(main, info_name="fthsdp")
    index = [(f"[{name}](#fthsdp-{name})", line) for name, line in COMMANDS.items()]
    return "\n\n".join([table(["command", "what it does"], index), *_commands_below(root)])


def variables() -> str:
    """List every environment variable, by topic."""
    parts = []
    for title, group in GROUPS.items():
        rows = [(f"`{name}`", default, meaning) for name, (default, meaning) in group.items()]
        parts += [f"## {title}", table(["variable", "default", "meaning"], rows)]
    return "\n\n".join(parts)
