"""Reads the health and the metrics of a node over HTTP."""

import asyncio
import urllib.error
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from coord_core.server.server import Server

ANYWHERE = "127.0.0.1:0"


async def get(server: Server, path: str, **headers: str) -> tuple[int, str]:
    """Return status and body."""

    def ask() -> tuple[int, str]:
        request = urllib.request.Request(f"http://{server.http_address}{path}", headers=headers)
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    return await asyncio.to_thread(ask)


async def metrics(server: Server, **labels: str) -> dict[str, float]:
    """Return the metrics that have these labels and no others, by name."""
    status, text = await get(server, "/metrics")
    assert status == 200
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    return {sample.name: sample.value for sample in samples if sample.labels == labels}
