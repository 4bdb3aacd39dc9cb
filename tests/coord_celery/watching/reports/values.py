"""A stand-in for the client with which workers store their outcomes."""

from types import SimpleNamespace

from coord_celery.watching.reports.outcomes import Shard

from coord_core import Versioned, errors


class Values:
    """A client's values in memory.  The next items of `faults` decide what the next writes do."""

    def __init__(self, workers=1):
        self.workers = workers
        self.stored, self.faults, self.writes = {}, [], 0

    def value(self, path):
        def compare_and_set(version, content):
            self.writes += 1
            fault = self.faults.pop() if self.faults else None
            if fault == "outage":
                raise errors.Unavailable("no leader")
            if fault != "conflict":
                self.stored[path] = Versioned(version + 1, content)
            return None if fault else version + 1

        return SimpleNamespace(get=lambda: self.stored.get(path), compare_and_set=compare_and_set)

    def list_locks(self, prefix, kinds):
        return SimpleNamespace(rows=[SimpleNamespace(taken=self.workers)])

    def rows(self):
        return {key: runs for value in self.stored.values() for key, runs in Shard.decode(value.value).rows.items()}
