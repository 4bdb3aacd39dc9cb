"""The promises of ADR 95, with a model of workers and brokers.  The model itself checks F1 in each test."""

from functools import partial
from itertools import pairwise
from random import Random

import pytest

from coord_core.machine.base.bounds import ENTRY_WORK_MAX, ROUTE_PAUSE_MS_MAX
from coord_core.protocol.jobs import PERMITS, RATE, Need
from tests.machine.parking.job_world import DAY_MS, Route, Task, World, limit, lock, rate
from tests.support.tiers import slow

# --- generated workloads ---------------------------------------------------------------------------------------------------------

#: The names of the limits, in the order of needs.
NAMES = ("tenant 1", "tenant 2", "lock 1", "lock 2", "limit 1", "limit 2", "rate 1", "rate 2")


def draw_limit(draw: Random, name: str) -> Need:
    if name.startswith("rate"):
        return rate(name, draw.choice((5, 20, 100)), draw.choice((1, 3, 10)))
    return lock(name) if name.startswith("lock") else limit(name, draw.choice((1, 2, 3, 6)))


def draw_route(draw: Random, name: str, *, has_faults: bool) -> Route:
    route = Route(name, draw.choice((2, 8)), draw.choice((1, 20, 400)), has_front=draw.random() < 0.5)
    route.prefetch = 4 * route.workers
    if has_faults:
        route.workers, route.trip_ms = draw.choice((0, 1, 4, 4, 4)), draw.choice((1, 20, 1_900, 2_500, 9_000))
        route.loses, route.repeats, route.kills, route.old = (draw.choice((0, 0.1)) for _ in range(4))
    return route


def generated(seed: int, *, has_faults: bool, tasks: int = 120, outages: int = 0) -> World:
    """Return a world in which all tasks that can end have had the time for it."""
    draw = Random(seed)
    world = World(*(draw_limit(draw, name) for name in NAMES), seed=seed, is_checked=True)
    routes = [draw_route(draw, f"route {number}", has_faults=has_faults) for number in range(draw.randint(1, 3))]
    kinds = [(draw.choice(routes), sorted(draw.sample(NAMES, draw.choice((1, 1, 2, 3))), key=NAMES.index)) for _ in range(6)]
    kinds.append((draw.choice(routes), ["lock 1"]))
    span_ms = draw.choice((100, 3_000, 20_000))

    def send(route: Route, names: list[str]) -> None:
        uses = {name: draw.choice((1, 1, 1, 3)) for name in names}
        group = names[0] if names[0].startswith("tenant") else ""
        world.send(route, uses, draw.choice((5, 50, 400)), group=group, wait_ms=draw.choice((None,) * 9 + (2_000,)))

    for _ in range(tasks):
        world.after(draw.randrange(span_ms), send, *draw.choice(kinds))
    for name in draw.sample(NAMES, draw.randrange(3)):
        world.after(draw.randrange(10_000), world.pause, name, draw.choice((100, 3_000, 40_000)))
    for name in draw.sample(NAMES, draw.randrange(3)):
        world.after(draw.randrange(10_000), world.deploy, name, draw.choice((None, draw_limit(draw, name))))
    for _ in range(draw.randrange(5)):
        world.after(draw.randrange(20_000), world.hold, draw.choice(("lock 1", "lock 2")), draw.choice((10, 3_000)))
    for _ in range(outages):
        world.after(draw.randrange(span_ms), world.take_down, draw.choice(routes), draw.choice((50, 3_000, 200_000)))
    if not has_faults:
        world.watch_room()
    world.run(20_000)
    for _ in range(720):
        world.run(10_000 * bool(unfinished(world)))
    return world


def unfinished(world: World) -> list[Task]:
    return [task for task in world.tasks.values() if not task.end and task.route.workers]


def check_without_faults(seed: int) -> None:
    world = generated(seed, has_faults=False)
    assert not unfinished(world), "F3"
    assert world.unused[0] <= 10_000, f"F2: {world.unused}"
    assert max(task.turns for task in world.tasks.values()) <= 6, "F4"


def check_with_faults(seed: int) -> None:
    world = generated(seed, has_faults=True)
    assert not unfinished(world), "F3"
    assert max(task.turns for task in world.tasks.values()) <= 8, "F4"
    if all(task.route.workers for task in world.tasks.values()):
        world.run(2 * DAY_MS)
        assert {kind for kind, names in world.machine.names_by_kind().items() if names} == {"parking"}, "only the empty lot is left"


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", range(40))
def test_all_tasks_end_although_their_queues_are_down_for_a_while(seed: int) -> None:
    world = generated(seed, has_faults=True, outages=4)
    assert not unfinished(world)


@pytest.mark.parametrize("keys", [1, 2_000])
@pytest.mark.parametrize("shared", [lock("shared"), limit("shared", 3), rate("shared", 20)], ids=["lock", "limit", "rate"])
def test_queue_that_is_down_leaves_a_shared_limit_to_other_queues(shared: Need, keys: int) -> None:
    world, away, healthy = World(shared, *(lock(f"key {number}") for number in range(keys))), Route("away"), Route("healthy")
    world.pause("shared", 2_000)
    stalled = [world.send(away, {f"key {number % keys}": 1, "shared": 1}) for number in range(max(keys, 20))]
    world.run(1_900)
    world.take_down(away, 100_000)
    others = []
    world.keep_sending(300, lambda: others.append(world.send(healthy, "shared")))
    world.run(99_000)
    assert max(task.waited_ms for task in others[:-1]) < 500
    assert not any(task.end for task in stalled)

    world.run(3_000)
    started = [task for task in world.starts() if task.route is away]
    assert len(started) >= 20
    assert keys > 1 or started == stalled


def longest_gap_under_endless_load(seed: int) -> int:
    """Return the longest time without a start for one of several kinds of tasks, each of which always has a backlog."""
    draw = Random(seed)
    world = World(*(draw_limit(draw, name) for name in NAMES), *(lock(f"key {number}") for number in range(200)), seed=seed)
    routes = [Route(f"route {number}", 32, draw.choice((1, 20, 400))) for number in range(2)]
    kinds = [[name] for name in draw.sample(NAMES, 4)]
    kinds += [sorted(draw.sample(NAMES, size), key=NAMES.index) for size in (2, 2, 3, 4)]
    sent: list[list[Task]] = [[] for _ in kinds]

    def refill(tasks: list[Task], names: list[str], keys: range, route: Route, amount: int, group: str) -> None:
        for _ in range(10 - sum(not task.end for task in tasks[-50:])):
            key = {f"key {keys[len(tasks) % len(keys)]}": 1} if keys else {}
            tasks.append(world.send(route, key | dict.fromkeys(names, amount), draw.randint(200, 600), group=group))

    for number, names in enumerate(kinds):
        keys = draw.choice((range(0), range(20 * number, 20 * number + 20)))
        terms = keys, draw.choice(routes), draw.choice((1, 1, 3)), draw.choice(("", f"group {number}"))
        world.keep_sending(250, partial(refill, sent[number], names, *terms))
    world.run(120_000)
    starts = [sorted((0, *(task.started_ms for task in tasks if task.started_ms is not None), world.now_ms)) for tasks in sent]
    return max(later - earlier for times in starts for earlier, later in pairwise(times))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_no_kind_of_task_starves_under_endless_load(seed: int) -> None:
    assert longest_gap_under_endless_load(seed) < 60_000


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seed", [*range(40), 528123230])  # the last one removes a lock with a long queue and slow trips
def test_all_tasks_start_soon_and_without_many_trips(seed: int) -> None:
    check_without_faults(seed)


@pytest.mark.quick(1, more=1)
@pytest.mark.parametrize("seed", range(40))
def test_all_tasks_start_despite_slow_and_lossy_routes_kills_copies_and_old_workers(seed: int) -> None:
    check_with_faults(seed)


@pytest.mark.search
@pytest.mark.timeout(1_800)
def test_promises_hold_for_new_seeds() -> None:
    for seed in Random().sample(range(10**9), 200):
        print("seed", seed)
        check_without_faults(seed)
        check_with_faults(seed)


# --- F2: room is used ------------------------------------------------------------------------------------------------------------


@pytest.mark.quick(2, more=0)
@pytest.mark.parametrize(("per_s", "burst", "trip_ms"), [(100, 1, 20), (100, 1, 500), (10, 1, 1_500), (200, 50, 20)])
def test_backlog_reaches_its_rate(per_s: int, burst: int, trip_ms: int) -> None:
    world, route = World(rate("api", per_s, burst)), Route(workers=32, trip_ms=trip_ms)
    for _ in range(5 * per_s):
        world.send(route, "api")
    world.run(2 * trip_ms + 4_000)
    assert len(world.starts(2 * trip_ms + 1_000, world.now_ms)) >= 0.95 * 3 * per_s
    assert max(task.turns for task in world.tasks.values()) == 1


def test_rate_saves_up_no_burst_during_a_pause() -> None:
    world, route = World(rate("api", 10, 50)), Route()
    world.pause("api", 60_000)
    for _ in range(100):
        world.send(route, "api")
    world.run(62_000)
    assert not world.starts(0, 60_000)
    assert 19 <= len(world.starts(0, 62_000)) <= 21


@pytest.mark.parametrize("has_front", [True, False])
def test_limit_is_used_although_the_broker_has_a_long_backlog(has_front: bool) -> None:
    """Without a front, the turns are late, and the messages that the workers receive use the room."""
    world, route = World(limit("db", 2)), Route(workers=4, has_front=has_front)
    for _ in range(200):
        world.send(route, "db", 200)
        world.send(route, "", 300)
    world.run(14_000)
    assert len([task for task in world.starts() if task.uses]) >= 0.6 * 2 * 14_000 / 200


def test_turns_at_the_front_do_not_starve_the_other_messages_of_the_broker() -> None:
    """The workers fetch them while the route waits for its late turns."""
    world, route = World(limit("db", 8)), Route(workers=1, prefetch=1)
    world.pause("db", 1_000)
    for _ in range(500):
        world.send(route, "db", 100)
    world.run(2_000)
    plain = world.send(route, "")
    world.run(10_000)
    assert plain.waited_ms < 5_000


def test_route_without_workers_delays_other_routes_little_and_gets_few_turns() -> None:
    world, dead, alive = World(limit("db", 2)), Route("dead"), Route("alive")
    world.pause("db", 1_000)
    for _ in range(400):
        world.send(dead, "db"), world.send(alive, "db", 1_000)
    world.run(500)
    dead.idle.clear()
    world.run(180_000)
    assert len(world.starts()) >= 0.85 * 2 * 180
    assert len(dead.messages) <= 10 + 180_000 // ROUTE_PAUSE_MS_MAX


def test_lost_turn_delays_its_route_by_seconds() -> None:
    world, route = World(limit("db", 2)), Route(loses=1)
    for _ in range(50):
        world.send(route, "db", 100)
    world.run(1_000)
    route.loses = 0
    world.run(7_000)
    assert sorted(task.end for task in world.tasks.values()) == ["done"] * 48 + ["lost"] * 2


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (rate("api", 1), rate("api", 100)),
        (rate("api", 1), None),
        (limit("api", 2), limit("api", 50)),
        (limit("api", 2), None),
        (lock("api"), None),
        (lock("api"), Need(PERMITS, "/other", 1, 50)),
    ],
)
def test_backlog_follows_a_deploy_although_no_new_task_comes(before: Need, after: Need | None) -> None:
    world, route = World(before), Route(workers=50)
    for _ in range(50):
        world.send(route, "api", 600_000)
    world.run(500)
    world.deploy("api", after)
    world.run(2_000)
    assert len(world.starts()) == 50


# --- F3: nobody starves ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("run_ms", [slow(300), slow(7_000), 100_000])
@pytest.mark.parametrize("make", [lock, lambda name: limit(name, 2)], ids=["locks", "limits"])
def test_task_with_three_limits_that_are_always_busy_starts(make, run_ms: int) -> None:
    world, route = World(*map(make, "abc")), Route(workers=16)
    for name in "abc" * 60:
        world.send(route, name, world.random.randint(run_ms // 2, run_ms), group=name)
    world.run(run_ms)
    task = world.send(route, "a b c", group="another tenant")
    world.run(12 * run_ms, until=lambda: task.end)
    assert task.waited_ms < 12 * run_ms
    assert task.turns == 1


@pytest.mark.parametrize("run_ms", [300, 7_000, 100_000])
def test_task_with_three_locks_waits_for_earlier_tasks_but_not_for_the_later_backlog(run_ms):
    world, route = World(*map(lock, "abc")), Route(workers=16)

    def send_to_each_lock(count):
        for name in "abc" * count:
            world.send(route, name, world.random.randint(run_ms // 2, run_ms))

    send_to_each_lock(10)
    task = world.send(route, "a b c")
    send_to_each_lock(60)
    world.run(22 * run_ms, until=lambda: task.end)
    assert 5 * run_ms <= task.waited_ms < 22 * run_ms


@pytest.mark.parametrize("shared", [limit("shared", 10), rate("shared", 50, 10)], ids=["limit", "rate"])
def test_heavy_task_starts_among_light_ones(shared: Need) -> None:
    world, light, heavy = World(shared), Route("light", workers=16), Route("heavy")
    world.keep_sending(15, lambda: world.send(light, "shared", world.random.randint(100, 300)))
    world.run(1_000)
    task = world.send(heavy, {"shared": 10})
    world.run(1_000)
    assert task.waited_ms < 1_000


def test_task_of_a_slow_route_starts_although_a_fast_route_takes_all_room() -> None:
    world, fast, slow_route = World(limit("db", 2)), Route("fast"), Route("slow", trip_ms=5_000)
    for _ in range(200):
        world.send(fast, "db", 1_000)
    task = world.send(slow_route, "db")
    world.run(30_000)
    assert (task.end, task.turns) == ("done", 3)


@pytest.mark.parametrize("backlog", [200, slow(20_000)])
@pytest.mark.parametrize("has_keys", [False, True], ids=["one key", "one group"])
@pytest.mark.parametrize("shared", [limit("shared", 4), rate("shared", 20)], ids=["limit", "rate"])
def test_backlog_of_one_tenant_does_not_delay_another(shared: Need, has_keys: bool, backlog: int) -> None:
    keys = [f"key {number}" for number in range(backlog)] if has_keys else [""] * backlog
    world, route = World(shared, limit("large", 100), limit("small", 100), *map(lock, filter(None, keys))), Route(workers=32)
    for key in keys:
        world.send(route, dict.fromkeys((key, "large", "shared"), 1), 200, group="large")
    world.run(1_000)
    small = []
    world.keep_sending(700, lambda: small.append(world.send(route, "small shared", 200, group="small")))
    world.run(6_000)
    assert max(task.waited_ms for task in small[:-1]) < 500
    assert len(world.starts(1_000)) >= 0.9 * 6 * 20
    assert world.work_max < 1.2 * ENTRY_WORK_MAX


@pytest.mark.quick(1, more=1)
@pytest.mark.parametrize(("permits", "run_ms"), [(2, 400), (1, 200), (3, 350), (3, 500)])
def test_tenants_get_similar_shares_although_their_keys_move_between_their_permits_and_a_rate(permits: int, run_ms: int) -> None:
    recipients = [rate(f"recipient{number}", 1) for number in range(450)]
    world, route = World(rate("provider", 8), *(limit(tenant, permits) for tenant in "abc"), *recipients), Route()
    for number, tenant in enumerate("a" * 250 + "b" * 100 + "c" * 100):
        length_ms = round(run_ms * world.random.uniform(0.7, 1.3))
        world.after(5 * number, partial(world.send, route, f"{tenant} recipient{number} provider", length_ms, group=tenant))
    world.run(20_000)
    shares = [sum(task.group == tenant for task in world.starts(4_000)) for tenant in "abc"]
    assert max(shares) <= 1.25 * min(shares), "only a job that collects goes out of turn"


def compete(first: Need, second: Need, keys: int) -> tuple[World, list[Task], list[Task]]:
    """Let many keys need a limit and a scarce one.  Return them, and the tasks that keep the first limit busy, after 20 s."""
    world, route = World(first, second, *(lock(f"key {number}") for number in range(keys))), Route(workers=16)
    names = sorted((first.path[1:], second.path[1:]))
    only_first = [world.send(route, first.path[1:], world.random.randint(100, 300)) for _ in range(450)]
    both = [world.send(route, dict.fromkeys((f"key {number}", *names), 1), 200) for number in range(keys)]
    if second.kind != RATE:
        for _ in range(40):
            world.send(route, second.path[1:], 800)
    world.run(5_000)
    world.work = 0
    world.run(15_000)
    return world, both, only_first


#: Their names come before and after "db", and so do their needs.
SCARCE = [rate("web", 1), rate("api", 1), limit("api", 1), limit("web", 1)]


@pytest.mark.quick(1, more=0)
@pytest.mark.parametrize("scarce", SCARCE, ids=lambda need: need.kind + need.path)
def test_keys_that_wait_for_a_scarce_limit_leave_their_other_limit_to_others(scarce: Need) -> None:
    _, both, only_first = compete(limit("db", 4), scarce, 100)
    assert sum(task.end == "done" for task in both) >= 12
    assert sum(task.end == "done" for task in only_first) >= 0.7 * 4 * 20_000 / 200


@pytest.mark.slow
def test_many_tenants_that_wait_for_a_scarce_rate_leave_their_other_limit_to_others() -> None:
    """Each tenant also competes for its own limit, so they are in different contests."""
    tenants, keys = [limit(f"tenant {number}", 1) for number in range(6)], [lock(f"key {number}") for number in range(180)]
    world, route = World(limit("db", 4), rate("api", 1), *tenants, *keys), Route(workers=32)
    for _ in range(360):
        world.send(route, "db", world.random.randint(500, 1_500))
    for number in range(180):
        world.send(route, dict.fromkeys((f"key {number}", f"tenant {number % 6}", "db", "api"), 1), 2_500)
    world.run(90_000)
    assert sum("api" in task.uses for task in world.starts(30_000)) >= 45
    assert sum(task.run_ms for task in world.starts(30_000)) >= 0.93 * 4 * 60_000


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("scarce", SCARCE, ids=lambda need: need.kind + need.path)
def test_work_for_a_start_does_not_grow_with_the_keys_that_compete_for_two_limits(scarce: Need) -> None:
    few, many = (compete(limit("db", 4), scarce, keys)[0] for keys in (50, 500))
    assert many.work / len(many.starts(5_000)) < 1.5 * few.work / len(few.starts(5_000))


# --- F4, and the cost of waiting --------------------------------------------------------------------------------------------------


def test_tasks_of_one_lock_start_in_order() -> None:
    world, route = World(lock("key"), rate("api", 50), limit("db", 2)), Route()
    tasks = []
    world.keep_sending(7, lambda: (tasks.append(world.send(route, "key db api")), world.send(route, "db api")))
    world.run(1_500)
    started = [task for task in world.starts() if "key" in task.uses]
    assert len(started) > 20
    assert started == tasks[: len(started)]


@pytest.mark.parametrize("reason", ["lock", "limit", "pause", "slow rate", "two locks"])
def test_blocked_backlog_causes_few_ticks_and_no_turns(reason: str) -> None:
    hourly = Need("rate", "/slow rate", 1, 1, 1, 3_600_000)
    world, route = World(lock("lock"), lock("other"), limit("limit", 1), rate("pause", 100), hourly), Route()
    world.pause("pause", DAY_MS)
    uses = {"lock": 1, "other": 1} if reason == "two locks" else {reason: 1}
    for _ in range(100):
        world.send(route, uses, DAY_MS)
    world.run(3_000_000)
    assert world.ticks <= 2
    assert not any(task.turns for task in world.tasks.values())
