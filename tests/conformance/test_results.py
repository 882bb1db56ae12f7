"""Reports of conformance suites: read again, and compared."""

import msgspec
import pytest
from click.testing import CliRunner

from conformance.recorder import unrelated_file, write
from conformance.results import Backend, Check, Results, load, verdict
from fthsdp.cli import main


def check(test, outcome, backend="mine:TestMine"):
    return Check(f"tests/test_mine.py::{backend.rpartition(':')[2]}::{test}", backend, 5, outcome)


def report(path, *checks):
    backends = [Backend(name, "Suite") for name in sorted({one.backend for one in checks})]
    path.write_bytes(msgspec.json.encode(Results(backends, list(checks))))
    return str(path)


def run(*words):
    return CliRunner().invoke(main, ["conformance", "compare", *words])


def test_differences_are_reported_by_test_name_even_between_back_ends(tmp_path):
    one = report(tmp_path / "a", check("test_g5_x", "passed"), check("test_g5_y", "passed"))
    other = report(tmp_path / "b", check("test_g5_x", "failed", "its:TestIts"), check("test_g5_z", "passed"))
    ran = run(one, other)
    assert ran.exit_code == 1
    assert ran.output.splitlines() == [
        "test_g5_x  passed -> failed",
        "test_g5_y  passed -> not run",
        "test_g5_z  not run -> passed",
    ]
    assert run(one, other, "--json").output.startswith('[{"test": "test_g5_x", "one": "passed"')
    assert (run(one, one).exit_code, run(one, one).output) == (0, "no test differs\n")


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (None, "No such file or directory"),
        (b"{", "is not a conformance report: Input data was truncated"),
        (b'{"backends": [], "checks": [], "format": 9}', "format 9 is newer than 2"),
    ],
)
def test_a_file_that_is_no_report_gives_a_one_line_error(tmp_path, content, told):
    path = tmp_path / "report.json"
    if content is not None:
        path.write_bytes(content)
    ran = run(str(path), str(path))
    assert ran.exit_code == 2 and told in ran.output and len(ran.output.splitlines()) == 1


def test_one_failure_fails_a_guarantee_and_no_tests_means_not_run(tmp_path):
    path = report(tmp_path / "a", check("test_g5_x", "passed"), check("test_g5_y", "not declared"))
    found = load(tmp_path / "a")
    assert path and verdict(found.of("mine:TestMine", 5)) == "passed"
    assert verdict([*found.checks, check("test_g5_z", "failed")]) == "failed"
    assert verdict(found.of("mine:TestMine", 3)) == "not run"


@pytest.mark.parametrize("names", ["AB", "BA", "CB", "CD"])
@pytest.mark.parametrize("outcomes", [("failed", "passed"), ("passed", "failed")])
def test_one_back_end_does_not_hide_the_regression_of_another(tmp_path, names, outcomes):
    old = report(tmp_path / "a", *(check("test_x", "passed", f"m:{name}") for name in "AB"))
    checks = [check("test_x", outcome, f"m:{name}") for name, outcome in zip(names, outcomes, strict=True)]
    new = report(tmp_path / "b", *checks)
    ran, failed = run(old, new), names[outcomes.index("failed")]
    lines = ran.output.splitlines()
    assert ran.exit_code == 1 and len(lines) == (2 if names == "CD" else 1)
    assert all(line.endswith(f"::{failed}::test_x  passed -> failed") for line in lines)
    assert run(new, new).exit_code == 0


def test_a_back_end_that_is_no_longer_run_is_a_difference(tmp_path):
    a, b = (check("test_x[::1]", "passed", f"m:{name}") for name in "AB")
    ran = run(report(tmp_path / "a", a, b), report(tmp_path / "b", b))
    assert ran.output == f"{a.test}  passed -> not run\n"


@pytest.mark.parametrize("name", ["report.json", "index.html"])
def test_a_report_replaces_only_an_earlier_report(tmp_path, name):
    write(Results([], []), tmp_path)
    assert unrelated_file(tmp_path) == ""
    (tmp_path / name).write_text('{"schedules": 3}')
    assert unrelated_file(tmp_path) == name
