"""The pages of the plugin's manual."""

from pathlib import Path
from types import SimpleNamespace

PAGES = Path(__file__).parents[2] / "integrations" / "celery"


def production_settings(broker: str) -> dict[str, object]:
    """Return the settings that production.md recommends for "Redis", "RabbitMQ 4" or "RabbitMQ 3"."""
    _, section = (PAGES / "production.md").read_text().split(f"## {broker}\n\n```python\n")
    block, _, _ = section.partition("```")
    conf = SimpleNamespace()
    exec(block, {"app": SimpleNamespace(conf=conf)})
    return vars(conf)
