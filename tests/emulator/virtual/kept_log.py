"""An event log whose entries a test can read."""

from ftruntime.log.eventlog import Entry, EventLog


class KeptLog(EventLog):
    def __init__(self) -> None:
        super().__init__(None)
        self.kept: list[Entry] = []

    def __call__(self, entry: Entry) -> None:
        self.kept.append(entry)
        super().__call__(entry)
