"""`KeyedLimits`: the paths below which names have the keys of calls (ADR 164).

Only the workers' reports tell that /crm/anna is the key of a `Limit`.  So each page reads them before it shows a name.
"""

import asyncio

from coord_celery.watching.monitoring.arguments import without_keys, without_keys_of_queues
from coord_celery.watching.monitoring.projects import Projects
from coord_celery.watching.monitoring.snapshot import read_reports
from coord_core import AsyncClient

#: How many paths a console remembers.  It keeps those of a limit that is gone, because the page Events can still have its keys.
_PATHS_MAX = 3_000


class KeyedLimits:
    def __init__(self) -> None:
        #: With and without the console's namespace.
        self.paths = set[str]()
        #: Without the namespaces of their apps.
        self._paths_in_apps = set[str]()

    async def read(self, client: AsyncClient, projects: Projects) -> None:
        await asyncio.gather(*(self._read_namespace(client, namespace) for namespace in projects.namespaces))

    async def _read_namespace(self, client: AsyncClient, namespace: str) -> None:
        for report in (await read_reports(client, namespace)).values():
            keyed = [limit.path for limit in report.limits if limit.is_shared and limit.has_keys]
            for path in keyed[: max(0, _PATHS_MAX - len(self.paths))]:
                self.paths |= {namespace + path, client.namespace + namespace + path}
                self._paths_in_apps.add(path)

    def with_aliases(self, text: str) -> str:
        return without_keys(without_keys_of_queues(text, self._paths_in_apps), self.paths)
