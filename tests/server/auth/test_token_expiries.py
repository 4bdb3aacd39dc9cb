"""Which access tokens are reported before they expire, and who sees their names."""

import random

import pytest

from coord_core.access import FULL_RIGHTS, ROLES, Rights, Role
from coord_core.health.report import ClusterReport, NodeReport
from coord_core.health.verdict import NOTICE, FindingKind, judge
from coord_core.protocol.access import AccessEntry
from coord_core.protocol.messages import NodeStatus
from coord_core.server.auth.token_expiries import NAMED_MAX, TokenExpiries

HOUR, DAY = 3_600_000, 86_400_000
NOW = 1_924_992_000_000  # the start of 2031


def entry(name, left_ms, role="use", age_ms=100 * DAY, **more):
    return AccessEntry(name, role, (), (name,), 0 if left_ms is None else NOW + left_ms, NOW - age_ms, **more)


def notices(stored, in_file=(), viewer=FULL_RIGHTS):
    """The leader reports no expiries, and two followers report the same."""
    expiring = TokenExpiries(stored, in_file).expiring(NOW, viewer)
    nodes = [
        NodeReport(name, NodeStatus(0, "c", name, role, 1, "n1", 1, 1, 1, 0, (), "", _expiring_tokens=known), None)
        for name, role, known in (("n1", "leader", None), ("n2", "follower", expiring), ("n3", "follower", expiring))
    ]
    findings = judge(ClusterReport(tuple(nodes)), NOW).of_kind(FindingKind.TOKEN)
    assert all(each.level is NOTICE for each in findings)
    return [each.text for each in findings]


@pytest.mark.parametrize(
    ("token", "is_reported"),
    [
        (entry("never", None), False),
        (entry("later", 14 * DAY + 1), False),
        (entry("soon", 14 * DAY), True),
        (entry("just-expired", 1 - DAY), True),
        (entry("long-expired", -DAY), False),
        (entry("person-for-a-shift", 12 * HOUR, "admin", age_ms=0), False),
        (entry("person-for-a-day", DAY, "read", age_ms=0), True),
        (entry("person-in-last-hour", HOUR, "read"), True),
        (AccessEntry("rotated-in-last-hour", "read", (), ("old", "new"), NOW + HOUR, NOW), True),
        (entry("imported-in-last-hour", HOUR, "read", age_ms=0, is_imported=True), True),
        (entry("worker-for-an-hour", HOUR, age_ms=0), True),
    ],
)
def test_token_is_reported_only_around_an_unplanned_expiry(token, is_reported):
    assert len(notices([token])) == is_reported


def test_notice_has_the_time_and_the_command_for_its_source():
    expired, in_file = notices([entry("old", 0)], [entry("shop", DAY)])
    assert "'old' (role use) expired on 2031-01-01 00:00 UTC" in expired
    assert "`coord access revoke old`" in expired
    assert "'shop' (role use) expires on 2031-01-02 00:00 UTC" in in_file
    assert "`coord tokens add shop --expires never`" in in_file


def test_file_decides_about_a_token_that_is_also_stored():
    assert notices([entry("shop", DAY)], [entry("shop", None)]) == []
    assert len(notices([entry("shop", DAY)], [entry("shop", DAY)])) == 1


@pytest.mark.parametrize("viewer", [Rights("anna", Role.OPERATE), Rights("anna", Role.ADMIN, ("/a",))])
def test_client_without_full_rights_sees_only_its_own_name(viewer):
    own, others = notices([entry("anna", 2 * DAY), entry("shop", DAY)], viewer=viewer)
    assert "'anna'" in own
    assert "shop" not in own + others
    assert "expires on 2031-01-02" in others


@pytest.mark.parametrize("seed", range(30))
def test_status_counts_every_token_and_agrees_with_the_alert(seed):
    rng = random.Random(seed)
    count = rng.choice([1, 3, 500])
    tokens = [entry(f"t{at}", rng.randint(-3, 30) * DAY, rng.choice([*ROLES])) for at in range(count)]
    due = sorted(each.expires_ms for each in tokens if NOW - DAY < each.expires_ms <= NOW + 14 * DAY)
    expiries = TokenExpiries(tokens[::2], tokens[1::2])
    assert any(ms - NOW <= 14 * DAY for ms in expiries.earliest_by_role(NOW).values()) == bool(due)
    for viewer in (None, FULL_RIGHTS, Rights("t0", Role.USE)):
        found = expiries.expiring(NOW, viewer)
        assert (found is not None) == bool(due)
        if due:
            assert len(found.named) <= NAMED_MAX
            assert len(found.named) + found.unnamed == len(due)
            assert due[0] in [found.first_unnamed_ms, *(each.expires_ms for each in found.named)]


@pytest.mark.parametrize("role", ROLES)
def test_notice_advises_no_expiry_only_for_programs(role):
    (notice,) = notices([entry("name", DAY, role)])
    assert ("--expires never" in notice) == (role in ("use", "monitor"))
