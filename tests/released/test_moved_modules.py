"""Modules that have moved are still imported by the names of earlier releases."""

from importlib import import_module

import pytest

from ftruntime.moved_modules import new_names


def test_every_old_name_gives_the_module_of_its_new_name():
    for old, new in sorted(new_names().items(), reverse=True):
        assert import_module(old) is import_module(new), old
        assert import_module(new).__spec__.name == new


def test_from_imports_work_with_old_names():
    from emulator.journals.run_log import __name__ as journals
    from ftruntime.store import Register

    from ftruntime.driver import place
    from ftruntime.train.state import State

    assert journals == "conformance.journals.run_log"
    assert place.__name__ == "ftruntime.driver.compute_memory"
    assert Register.__module__ == "ftruntime.protocol.register"
    assert State.__module__ == "ftruntime.train.state.training_state"


def test_a_name_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("ftruntime.train.never")
