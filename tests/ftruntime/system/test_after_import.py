"""``when_imported`` acts once its module has run."""

import importlib
import sys
import zipfile

from ftruntime.system.after_import import when_imported


def test_another_module_of_the_same_loader_does_not_set_off_the_hook(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "library.zip", "w") as archive:
        archive.writestr("zipped_outer.py", "import zipped_inner\nIS_WHOLE = True\n")
        archive.writestr("zipped_inner.py", "")
    monkeypatch.syspath_prepend(tmp_path / "library.zip")
    seen = []
    when_imported("zipped_outer", lambda: seen.append(hasattr(sys.modules["zipped_outer"], "IS_WHOLE")))
    importlib.import_module("zipped_outer")
    del sys.modules["zipped_outer"], sys.modules["zipped_inner"]
    assert seen == [True]
