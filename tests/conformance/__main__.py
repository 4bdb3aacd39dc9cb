"""`python -m tests.conformance FOLDER`: prints a line per scenario; exits with 1 if one differs, and with 2 if there is none."""

import sys
from pathlib import Path

from tests.conformance.runner import run_folder


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        print("usage: python -m tests.conformance FOLDER", file=sys.stderr)
        return 2
    outcomes = []
    for outcome in run_folder(Path(arguments[0])):
        print(outcome, flush=True)
        outcomes.append(outcome)
    if not outcomes:
        expected = "a checkout of etcd-io/raft, or a folder with quorum/, confchange/ or interaction/"
        print(f"no scenarios in {arguments[0]}: name {expected}", file=sys.stderr)
        return 2
    return 1 if any(outcome.difference for outcome in outcomes) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
