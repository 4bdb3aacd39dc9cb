"""Runs the checks of `coord doctor` on what the tests have started."""

import asyncio
from collections.abc import Callable
from typing import Any

from coord_core.cli.commands.doctor.checks import CHECKS, Finding, Passed
from coord_core.cli.commands.doctor.facts import Facts, OwnNode, gather
from coord_core.cli.settings import Settings
from tests.support.waiting import TIMEOUT_S


async def examined(url: str | None, node: OwnNode | None = None, *, timeout: float = 60.0, **settings: Any) -> Facts:
    """Gather the facts for a cluster.  Pass a `timeout` only if no node responds."""
    return await gather(Settings(url=url, timeout=timeout, **settings), node)


async def examined_quickly(url: str, has_come_far_enough: Callable[[Facts], object]) -> Facts:
    """Examine an address that never responds.  The short timeout applies to each step, so retry if an earlier one has timed out."""
    timeout = 0.1
    async with asyncio.timeout(TIMEOUT_S):
        while not has_come_far_enough(facts := await examined(url, timeout=timeout)):
            timeout *= 2
    return facts


def findings(facts: Facts, check: str) -> list[str]:
    """Return the findings of a check, with their advice."""
    return [f"{said.statement}.  {said.to_do}" for said in CHECKS[check](facts) if isinstance(said, Finding)]


def passed_texts(facts: Facts, check: str) -> list[str]:
    return [said.text for said in CHECKS[check](facts) if isinstance(said, Passed)]


def failed_checks(facts: Facts) -> set[str]:
    """Return the names of the checks that have findings."""
    return {check for check in CHECKS if findings(facts, check)}
