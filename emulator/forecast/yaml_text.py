"""Reads the YAML of a job file within bounds, and keeps the line of each key for messages."""

import re
from pathlib import Path
from typing import Any

from faultinject.errors import shown
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_SETTINGS_MIB
from ftruntime.system.files import decoded, read_input

# These limits hold after aliases are expanded: a kilobyte of them can stand for gigabytes, or for a circle.
MOST_VALUES = 20_000
MOST_DEPTH = 8
# Below these keys YAML must not turn the text of a log, such as No or 007, into a truth value or a number.
TEXT_KEYS = re.compile(r"name|start|trace(_(columns|keep|drop|ends|causes))?")

KeyPath = tuple[str, ...]
Lines = dict[KeyPath, int]


def file_text(path: Path) -> str:
    """Return the text of a job file. Raises ConfigError, with a message to be appended to the file's path."""
    try:
        text = decoded(read_input(path, "a YAML file", MOST_SETTINGS_MIB))
    except ConfigError as error:
        raise ConfigError(f": {error}") from None
    if "\0" in text:
        raise ConfigError(" is not text; name a YAML file")
    return text.replace("\N{NO-BREAK SPACE}", " ")  # as text copied from a web page has


def parsed(text: str) -> tuple[Any, Lines]:
    """Return the values of a YAML text, and the line of each key. Raises ConfigError."""
    try:
        import yaml
    except ImportError:
        raise ConfigError(': reading job files needs PyYAML; pip install "fthsdp[validate]"') from None
    walk = _Walk()
    try:
        loader = yaml.SafeLoader(text)
        node = loader.get_single_node()
        if node is None:
            return None, {}
        walk.visit(node, ())
        return loader.construct_document(node), walk.lines
    except ConfigError:
        raise
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f", line {mark.line + 1}" if mark else ""
        problem = error.problem or error.context
        raise ConfigError(f"{where}: is not YAML: {problem}; correct the syntax") from None
    except RecursionError:
        raise ConfigError(": is nested too deeply; write sections with keys below them") from None
    except (yaml.YAMLError, ValueError, LookupError, AttributeError) as error:  # as from "!!bool maybe"
        raise ConfigError(f": is not YAML: {' '.join(str(error).split())}; correct the syntax") from None


class _Walk:
    """Checks the nodes of a YAML document before values are built from them, and notes each key's line."""

    def __init__(self) -> None:
        self.lines: Lines = {}
        self._visited = 0

    def visit(self, node: Any, place: KeyPath) -> None:
        """Check a node. Raises ConfigError for a document that is too large, or that YAML would misread."""
        self._visited += 1
        where = f", line {node.start_mark.line + 1}"
        if self._visited > MOST_VALUES or len(place) > MOST_DEPTH:
            what = f"{shown(place[0] if place else '')} is too large or too deep, with its aliases expanded"
            raise ConfigError(f"{where}: {what}; write the values out")
        if node.id == "sequence":
            for number, item in enumerate(node.value):
                self.visit(item, (*place, str(number)))
        elif node.id == "mapping":
            for key, value in node.value:
                self._visit_pair(key, value, place)
        elif any(map(TEXT_KEYS.fullmatch, place[:2])) and not node.tag.endswith(":null"):
            node.tag = "tag:yaml.org,2002:str"
        elif ":" in node.value and node.tag.endswith((":int", ":float")):  # YAML reads 18:00 as 1080.
            what = f"{'.'.join(place)} {node.value} does not fit"
            raise ConfigError(f"{where}: {what}: write it with a unit, as 18 min")
        elif node.tag.endswith(":int") and node.value.startswith("0") and node.value.isdigit():
            node.value = node.value.lstrip("0") or "0"  # YAML reads 010 as 8.

    def _visit_pair(self, key: Any, value: Any, place: KeyPath) -> None:
        line = key.start_mark.line + 1
        if key.id != "scalar":
            raise ConfigError(f", line {line}: a key is no name; write a name before the colon")
        if not key.tag.endswith(":merge"):
            key.tag = "tag:yaml.org,2002:str"
        inner = (*place, key.value)
        if inner in self.lines:  # YAML would silently take the last.
            what = f"{'.'.join(inner)} stands on line {self.lines[inner]} already"
            raise ConfigError(f", line {line}: {what}; keep one of them")
        self.lines[inner] = line
        self.visit(value, inner)
