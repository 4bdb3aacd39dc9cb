"""Asks the command line for the completions of some words, as a shell does."""

from tests.support.dev_cluster import closed_address, coord


def complete(*words: str, url: str = "") -> list[str]:
    """Request completions as the bash script does, and return them."""
    environment = {"COMP_WORDS": " ".join(("coord", *words)), "COMP_CWORD": str(len(words)), "_COORD_COMPLETE": "bash_complete"}
    found = coord(env={**environment, "COORD_URL": url or f"coord://{closed_address()}"})
    assert (found.returncode, found.stderr) == (0, "")
    return found.stdout.split()
