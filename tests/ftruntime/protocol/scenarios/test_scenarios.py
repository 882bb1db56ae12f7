"""Each scenario file shows exactly what it says. ``--rewrite`` (with this folder named) writes it anew."""

import pytest

from . import script
from .harness import Harness


@pytest.mark.parametrize("path", script.files(), ids=lambda path: path.stem)
def test_each_scenario_produces_its_recorded_output(path, request):
    expected = path.read_text(encoding="utf-8")
    shown = script.play(expected, Harness().run)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(shown, encoding="utf-8")
    else:
        assert shown.splitlines() == expected.splitlines()


@pytest.mark.parametrize("path", script.files(), ids=lambda path: path.stem)
def test_each_scenario_begins_with_a_description(path):
    first = path.read_text(encoding="utf-8").split("\n\n")[0].splitlines()
    assert len(first) > 2 and all(line.startswith("#") for line in first)


@pytest.mark.parametrize(
    "text, line",
    [("start 0\n", 1), ("# words\n\njob replicas=2\n\n----\n", 4)],
)
def test_a_block_without_a_rule_is_refused(text, line):
    with pytest.raises(ValueError, match=f"line {line}: a block of commands ends with ----"):
        script.parse(text)


@pytest.mark.parametrize(
    "command, words",
    [
        ("jump 3", "no such command: jump"),
        ("until the end", "no such statement: the end"),
        ("until see the end", "expected see the end, found no such line"),
        ("expect step 7", "expected step 7, found step 1"),
        ("soon step 7", "overdue: step 7 is owed"),
        ("show me", "nothing to show of: me"),
        ("fire never 0", "rank 0 has set no timer never"),
        ("lose answers 7", "nothing is in flight in: requests 7"),
        ("hold request 0", "no such queue: request"),
        ("release watch 0", "not held: watch 0"),
        ("job replicas=3", "no such command: job"),
    ],
)
def test_an_invalid_scenario_command_is_reported_with_its_line(command, words):
    harness = Harness()
    harness.run(script.Block(1, ["job replicas=2", "log none", "start 0 1", "until step 1", "hold device *"]))
    with pytest.raises(ValueError, match="line 9: .*" + words):
        harness.run(script.Block(9, [command]))


def test_descriptions_and_blocks_survive_a_rewrite():
    text = "# words\n\njob replicas=2\n----\n\n# more\nstart 0 1\nsettle\n----\nout\n\n"
    assert script.play(text, lambda block: block.expected) == text
