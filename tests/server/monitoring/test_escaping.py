"""Names and labels come from clients.  The web page, the metrics and the log escape them."""

import logging
import subprocess
import sys
from html import escape

import pytest
from prometheus_client.parser import text_string_to_metric_families

import coord_core
from coord_core.cli.logs import OneLine
from tests.server.probes import ANYWHERE, get
from tests.support.servers import Nodes

NAME = "/é👩‍💻<b>\x1b[2J\r\nfake row\u202e"
SHOWN = r"/é👩‍💻<b>\x1b[2J\r\nfake row\u202e"


async def test_page_escapes_names_and_metrics_keep_them_unchanged(nodes: Nodes) -> None:
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    async with coord_core.AsyncClient(f"coord://{server.client_address}", label=NAME) as client:
        await client.lock(NAME).acquire()
        topic = client.topic("/topic" + NAME)
        await topic.publish(b"")
        await topic.commit("group" + NAME, 0)
        _, page = await get(server, "/")
        _, metrics = await get(server, "/metrics/topics")
    assert f"<td>{escape(SHOWN)}</td><td>{escape(SHOWN)} (" in page
    assert f"<td>/topic{escape(SHOWN)}</td><td>group{escape(SHOWN)}: 1 behind</td>" in page
    assert not {"\x1b", "\r", "\u202e"} & set(page)
    labels = [sample.labels for family in text_string_to_metric_families(metrics) for sample in family.samples]
    assert {"topic": "/topic" + NAME, "group": "group" + NAME} in labels


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("name", ["coord.server", "coord.client", "coord.embedded", "coord.fencing", "coord.celery", "coord.tooz"])
def test_each_logger_escapes_names_whatever_the_format(name: str) -> None:
    """Each logger is tested in a process of its own, which imports only the logger's package."""
    package = {"coord.celery": "coord_celery", "coord.tooz": "coord_tooz"}.get(name, name.replace("coord.", "coord_core."))
    code = (
        f"import logging, {package}; logging.basicConfig(); logging.getLogger({name!r}).error('%s is lost: %r', {NAME!r}, {NAME!r})"
    )
    run = subprocess.run([sys.executable, "-X", "utf8", "-c", code], capture_output=True, text=True, check=True, encoding="utf-8")
    assert run.stderr == f"ERROR:{name}:{SHOWN} is lost: {NAME!r}\n"


def test_control_characters_in_logged_tracebacks_are_escaped() -> None:
    try:
        raise ValueError(NAME)
    except ValueError:
        record = logging.LogRecord("other", logging.ERROR, "", 0, "failed", (), sys.exc_info())
    line = OneLine().format(record)
    assert "\\x1b[2J" in line
    assert not {"\x1b", "\r", "\n", "\u202e"} & set(line)
