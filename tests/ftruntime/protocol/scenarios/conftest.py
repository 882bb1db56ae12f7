"""``pytest tests/ftruntime/protocol/scenarios --rewrite`` writes what the scenarios show into their files,
for review."""


def pytest_addoption(parser):
    parser.addoption("--rewrite", action="store_true", help="write the scenario files anew")
