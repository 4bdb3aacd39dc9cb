"""The pages of the plugin's manual."""

from pathlib import Path
from types import SimpleNamespace

PAGES = Path(__file__).parents[2] / "integrations" / "celery"


def settings_without_prefetching(*, is_redis: bool) -> dict[str, object]:
    """Return the setting with which production.md reduces prefetching."""
    on_redis, elsewhere = _settings_under("Decide about prefetching").items()
    return dict([on_redis if is_redis else elsewhere])


def quorum_settings() -> dict[str, object]:
    """Return the settings with which production.md selects quorum queues."""
    return _settings_under("Choose RabbitMQ's queue type")


def _settings_under(heading: str) -> dict[str, object]:
    _, section = (PAGES / "production.md").read_text().split(f"## {heading}\n")
    block, _, _ = section.partition("```python\n")[2].partition("```")
    conf = SimpleNamespace()
    exec(block, {"app": SimpleNamespace(conf=conf)})
    return vars(conf)
