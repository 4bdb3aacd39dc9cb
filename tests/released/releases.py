"""The folders of the releases, one for each, named by its commit; and what is in one."""

from pathlib import Path

HOME = Path(__file__).parent
#: The data directories of three nodes, and a backup of one of them.
STORED = "stored.tar.xz"
BACKUP = "node.backup"
#: The content that programs read from that cluster.
FOUND = "found.json"
#: A log of random entries, with the hash of what each of them did.
ENTRIES = "entries.xz"
#: The public names and commands, as `interface` lists them.
NAMES = "names.txt"
COMMANDS = "commands.txt"
AIRFLOW = "airflow.txt"
#: The HTTP routes and the plugin names, as `routes` and `plugins` list them.
ROUTES = "routes.txt"
PLUGINS = "plugins.txt"
#: The file with the Celery task messages that were recorded for a release.
TASKS = "tasks.json"
#: The Celery tasks that wait in the stored cluster, and the access tokens that it accepts or has revoked.
WAITING = "waiting.json"
TOKENS = "tokens.json"
#: Every release keeps these.  Only the last one keeps the parts with its names, commands and routes.
DATA_PARTS = (STORED, FOUND, ENTRIES, TASKS, WAITING, TOKENS)
#: The parts that were not recorded for the first releases.
LACKING = {commit: {WAITING, TOKENS} for commit in ("22fe45c", "501fa34", "88bb08f", "15949e2")}

#: The last release, 0.9.0.
LAST = HOME / "0c1b903"
RELEASES = sorted(path.parent for path in HOME.glob(f"*/{FOUND}"))


def having(part: str) -> list[Path]:
    return [release for release in RELEASES if part not in LACKING.get(release.name, ())]


def lines(release: Path, part: str) -> list[str]:
    return (release / part).read_text().splitlines()
