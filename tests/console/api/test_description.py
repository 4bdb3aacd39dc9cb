"""The OpenAPI description matches the behaviour of the API."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from coord_core.console.api import _RESOURCES, _encode_openapi_document
from tests.console.api.consoles import Console
from tests.deploy.charts import TOOLS
from tests.docs.sources import ROOT
from tests.support.programs import missing

DESCRIPTION = json.loads(_encode_openapi_document("/api/v1"))


@pytest.mark.slow
def test_schemathesis_finds_no_deviation_from_the_description(consoles: tuple[Console, Console], tmp_path: Path):
    """Schemathesis sends valid and invalid requests, and compares the responses with the description."""
    program = TOOLS / "schemathesis"
    if not program.exists():
        missing("schemathesis", "setup-more")
    options = ["--max-examples", "5", "--seed", "1", "--continue-on-failure", "--no-color"]
    config = ["--config-file", str(Path(__file__).with_name("schemathesis.toml"))]
    run = subprocess.run(
        [program, *config, "run", f"{consoles[0].api}/openapi.json", *options],
        cwd=tmp_path,  # schemathesis keeps a cache there
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert run.returncode == 0, run.stdout[-10_000:] + run.stderr


def test_openapi_document_declares_all_numbers_as_64_bit():
    """Without a format, generated clients use 32 bits, which is too small for fencing tokens."""
    found = set()
    json.loads(_encode_openapi_document("/api/v1"), object_hook=lambda part: found.add((str(part.get("type")), part.get("format"))))
    assert {each for each in found if each[0] in ("integer", "number")} == {("integer", "int64"), ("number", "double")}


def test_http_docs_list_every_route():
    listed = re.findall(r"^\| `(/[\w-]+/)NAME", (ROOT / "docs" / "http.md").read_text(), re.MULTILINE)
    assert listed == [path.removesuffix("{path}") for path in _RESOURCES]


def test_operation_ids_are_unique():
    """Generated clients use them as function names."""
    names = [
        operation["operationId"]
        for methods in DESCRIPTION["paths"].values()
        for key, operation in methods.items()
        if key != "parameters"
    ]
    assert len({*names}) == len(names) == sum(len(resource.endpoints) for resource in _RESOURCES.values())
