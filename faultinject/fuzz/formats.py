"""Version numbers of the fuzzer's file formats. The first release wrote none
(``ftruntime/system/formats.py``)."""

from typing import Final

CASE: Final = 1  # case.json and drawn.json of a failure
REPORT: Final = 1  # report.json
