"""The manual's property test passes its script, and finds mistakes that are planted in it."""

import re
import runpy
import shlex
import shutil
from pathlib import Path

import hypothesis
import pytest

from conformance.crashtest._schedules import command_for
from conformance.crashtest.faults import read_case
from conformance.crashtest.job import launch_options
from faultinject import JobShape, Schedule
from faultinject._aims import aimed_at
from faultinject._drawn import assumed_course
from faultinject.vocabulary import Crash, DiskFull
from ftruntime.protocol.errors import ConfigError

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples/property_test"
SHAPE = JobShape(replicas=2, ranks_per_replica=1)
LOSS = "        step.backward((model(x) - x).square().mean()"
# The edits of the script, and a part of the finding.
MISTAKES = {
    "a warm-up that counts the batches of its process": (
        {
            "save_every=2": 'save_every=2, may_reset=["seen"]',  # or the Trainer would refuse the script
            "for step in": "seen = 0\nfor step in",
            LOSS: f"        seen += 1\n{LOSS} * min(1, seen / 20)",
        },
        "gradient",
    ),
    "data whose order depends on the start": (
        {"torch.randn(64, 8)": "torch.randn(64, 8).roll(int(__import__('os').environ['FTHSDP_LIFE']), 0)"},
        "data|sample",
    ),
    # A replica that rejoins finds the others' file. Only after the loss of all is it ahead of the state.
    "a loss scale in a file that no checkpoint holds": (
        {
            "for step in job.steps(until=12):": """from pathlib import Path
for step in job.steps(until=12):
    Path(f"step-{step.number}.txt").touch()
    scale = 0.5 ** max(int(file.stem[5:]) for file in Path().glob("step-*.txt"))""",
            LOSS: f"{LOSS} * scale",
        },
        "gradient",
    ),
}


def plant(mistake, folder):
    script = (EXAMPLE / "train.py").read_text()
    for old, new in MISTAKES[mistake][0].items():
        assert old in script
        script = script.replace(old, new)
    (folder / "train.py").write_text(script)


@pytest.fixture(params=["README.md", "docs/crash-test.md", "docs/dry-runs.md"])
def in_ci(request):
    """Return a function that runs a page's property test with ``fixture``, under Hypothesis's CI profile."""
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / request.param).read_text(), re.DOTALL)
    (source,) = [block for block in blocks if "@given" in block]

    def run(fixture, decorate=lambda test: test):
        exec(source, names := {"__name__": "page"})
        (test,) = [value for name, value in names.items() if name.startswith("test_")]
        decorate(test)(fixture, *[""] * ("mock_gpu, " in source))

    before = hypothesis.settings._current_profile
    hypothesis.settings.load_profile("ci")
    yield run
    hypothesis.settings.load_profile(before)


def recording(drawn, fails=False):
    def fixture(command, schedule=None, faults=None, **options):
        drawn.append((schedule or faults).faults)
        assert not (fails and drawn[-1].seed)

    return fixture


def test_the_pages_property_tests_draw_anew_in_ci(in_ci):
    in_ci(recording(first := []))
    in_ci(recording(second := []))
    assert first != second


def test_their_draws_in_ci_are_aimed_so_each_of_the_first_adds_a_situation(in_ci):
    in_ci(recording(drawn := []), hypothesis.seed(1))
    course = assumed_course(JobShape(replicas=3, ranks_per_replica=1), 6)
    aims = [aimed_at(faults, course) for faults in drawn[:7]]
    assert all(each - set().union(*aims[:number]) for number, each in enumerate(aims))


def test_their_failure_in_ci_says_how_to_replay_it(in_ci):
    with pytest.raises(AssertionError) as failure:
        in_ci(recording(drawn := [], fails=True), hypothesis.seed(1))
    decorator = re.search(r"@(reproduce_failure\(.*?\))", "".join(failure.value.__notes__))[1]
    with pytest.raises(AssertionError):
        in_ci(recording(replayed := [], fails=True), eval(decorator, vars(hypothesis)))
    assert replayed == drawn[-1:]


def test_the_guide_shows_the_example():
    assert (EXAMPLE / "test_faults.py").read_text() in (ROOT / "docs/crash-test.md").read_text()


@pytest.mark.parametrize(
    ("command", "size"),
    [("a.py", (3, 2)), ("python -m a", (3, 2)), ("fthsdp launch --ranks 4 -- a.py --ranks 5", (3, 4))],
)
def test_a_command_gets_the_schedules_shape_unless_it_names_its_own(command, size):
    sized = command_for(JobShape(replicas=3, ranks_per_replica=2), command.split())
    expected = launch_options(f"fthsdp launch --replicas {size[0]} --ranks {size[1]} -- a.py".split())
    assert all(launch_options(sized)[name] == expected[name] for name in ("replicas", "ranks"))


def test_the_schedule_of_a_large_dry_run_is_refused():
    with pytest.raises(ConfigError, match=r"1,024 ranks.*dry_run"):
        command_for(JobShape(replicas=2, ranks_per_replica=512), ["a.py"])


@pytest.mark.slow
@pytest.mark.parametrize("mock_gpu", ["", "h100:8"], ids=["real", "mock"])
def test_the_sound_script_passes_a_schedule(crashtest, mock_gpu):
    onset = {"rank": (0, 0), "point": "compute.launch"}
    schedule = Schedule(job=SHAPE, faults=(DiskFull(step=0, duration=0.3, **onset), Crash(step=3, **onset)))
    report = crashtest("train.py", faults=schedule, mock_gpu=mock_gpu, folder=EXAMPLE)
    assert report.recovered and report.on_cpu == (not mock_gpu)


@pytest.mark.slow
def test_a_script_that_cannot_start_is_started_once_and_fails_with_its_error(
    crashtest, tmp_path, monkeypatch
):
    script = "import fthsdp\nprint('it starts', flush=True)\nopen('data.bin')"
    (tmp_path / "train.py").write_text(script)
    monkeypatch.chdir(tmp_path)
    test = runpy.run_path(str(EXAMPLE / "test_faults.py"))["test_training_keeps_the_guarantees"]
    with pytest.raises(ConfigError, match=r"FileNotFoundError.*data\.bin") as failure:
        test(crashtest, "")
    folder = Path(re.search(r"output: (.*)\)", str(failure.value))[1]).parents[1]
    (output,) = folder.glob("*/output.txt")
    assert 1 <= output.read_text().count("it starts\n") <= 3  # once in each of the example's replicas
    shutil.rmtree(output.parent)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_example_reduces_a_planted_mistake(crashtest, tmp_path, monkeypatch, mistake):
    plant(mistake, tmp_path)
    monkeypatch.chdir(tmp_path)
    test = runpy.run_path(str(EXAMPLE / "test_faults.py"))["test_training_keeps_the_guarantees"]
    with pytest.raises(pytest.fail.Exception, match=rf"FAILED.*\n.*({MISTAKES[mistake][1]})") as failure:
        hypothesis.seed(0)(test)(crashtest, "")
    report = str(failure.value)
    shutil.rmtree(Path(re.search("output: (.*)", report)[1]).parent)
    replay = shlex.split(re.search("replay: (.*)", report)[1])
    assert len(read_case(replay[2].removeprefix("--faults="))) == 1
