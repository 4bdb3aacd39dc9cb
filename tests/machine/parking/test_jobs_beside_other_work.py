"""The promises of ADR 95 for workers that prefetch and are busy with plain tasks, so that turns arrive late and in bunches."""

from itertools import pairwise
from random import Random

import pytest

from coord_core.machine import VERSION_MAX
from coord_core.machine.base.bounds import DELAYED_TURNS_MAX
from tests.machine.parking.job_world import Route, Task, World, limit, lock, rate

MINUTE_MS = 60_000


def busy_route(world: World, *, workers: int = 4, has_front: bool = True, varies: bool = False) -> Route:
    """Return a route with Celery's default prefetch.  After a second, plain tasks of about a second need all its processes."""
    route = Route("busy", workers, prefetch=4 * workers, has_front=has_front)
    lengths_ms = (100, 1_900) if varies else (1_000, 1_005)
    world.after(1_000, world.keep_busy, route, lambda: world.random.randint(*lengths_ms))
    return route


def draw_busy_route(world: World) -> Route:
    draw = world.random
    return busy_route(world, workers=draw.choice((4, 8, 12)), has_front=draw.random() < 0.5, varies=draw.random() < 0.5)


def stop_workers(route: Route) -> None:
    assert len(route.idle) == route.workers
    route.idle.clear()


def run_a_minute(world: World) -> tuple[list[Task], list[Task]]:
    """Return the tasks with limits and the plain ones that start in a minute, once the workers are busy."""
    world.run(10_000 + MINUTE_MS)
    started = world.starts(world.now_ms - MINUTE_MS, world.now_ms)
    return [task for task in started if task.uses], [task for task in started if not task.uses]


# --- F2: room is used ------------------------------------------------------------------------------------------------------------


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", range(30))
def test_half_of_a_rate_is_used_and_plain_tasks_keep_about_half_of_their_speed(seed: int) -> None:
    draw = Random(seed)
    per_s, uses = draw.choice((2, 5, 8)), draw.choice(("api", "db api"))
    world = World(rate("api", per_s), limit("db", 5), lock("repository"), seed=seed)
    route = draw_busy_route(world)
    for _ in range(70 * per_s):
        world.send(route, uses)
    for _ in range(draw.choice((0, 30))):
        world.send(route, "repository")  # each of these turns is late
    limited, plain = run_a_minute(world)
    assert sum("api" in task.uses for task in limited) >= 0.5 * 60 * per_s
    assert len(plain) >= 0.45 * 60 * route.workers
    assert sum(task.turns for task in limited) <= 1.5 * len(limited), "F4"


@pytest.mark.more
def test_rates_of_many_keys_do_not_put_all_processes_to_sleep() -> None:
    world = World(*(rate(f"customer{number}", 2) for number in range(10)))
    route = busy_route(world, varies=True)
    for number in range(1_400):
        world.send(route, f"customer{number % 10}")
    limited, plain = run_a_minute(world)
    assert len(limited) >= 0.5 * 60 * 20
    assert len(plain) >= 0.35 * 60 * route.workers


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seed", range(20))
def test_each_limit_with_room_starts_a_task_within_two_trips(seed: int) -> None:
    """A trip takes up to seven seconds."""
    draw = Random(seed)
    sizes = {f"tenant{number}": draw.choice((1, 2, 4)) for number in range(draw.choice((1, 3, 6)))}
    world = World(*(limit(name, size) for name, size in sizes.items()), seed=seed)
    route = draw_busy_route(world)
    for name in sizes:
        world.pause(name, 3_000)
    for name in [*sizes] * 240:
        world.send(route, name, 100)
    limited, _ = run_a_minute(world)
    for name, size in sizes.items():
        starts = [task.started_ms for task in limited if name in task.uses]
        assert len(starts) >= size * MINUTE_MS // 14_000
        assert max(later - earlier for earlier, later in pairwise(starts)) < 14_000


def test_new_calls_use_a_rate_whose_turns_are_behind_them_in_the_broker() -> None:
    world, route = World(rate("api", 1)), Route(workers=2, has_front=False)
    for _ in range(300):
        world.send(route, "api"), world.send(route, "", 300)
    world.run(30_000)
    assert len([task for task in world.starts() if task.uses]) >= 24


def test_backlog_of_an_earlier_version_gets_its_rate_after_the_upgrade() -> None:
    world = World(rate("api", 5), version=5)
    route = busy_route(world)
    for _ in range(400):
        world.send(route, "api")
    assert len(run_a_minute(world)[0]) < 60
    world.upgrade(VERSION_MAX)
    assert len(run_a_minute(world)[0]) >= 150


# --- F3: others go on ------------------------------------------------------------------------------------------------------------


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("has_workers", [True, False], ids=["busy", "no workers"])
@pytest.mark.parametrize("per_s", [1, 5])
def test_slow_turns_for_a_rate_leave_their_permits_to_another_route(per_s: int, has_workers: bool) -> None:
    world, idle = World(limit("db", 4), rate("api", per_s)), Route("idle")
    route = busy_route(world) if has_workers else Route("dead")
    for _ in range(300):
        world.send(route, "db api"), world.send(idle, "db", 1_000)
    if not has_workers:
        world.after(900, stop_workers, route)
    limited, _ = run_a_minute(world)
    assert sum(task.route is idle for task in limited) >= 0.5 * 4 * 60


@pytest.mark.parametrize("per_s", [1, 20])
def test_route_without_workers_gets_few_turns_for_a_rate_and_leaves_it_to_others(per_s: int) -> None:
    world, dead, alive = World(rate("api", per_s)), Route("dead"), Route("alive")
    world.pause("api", 1_000)
    for _ in range(70 * per_s):
        world.send(dead, "api"), world.send(alive, "api")
    world.after(900, stop_workers, dead)
    limited, _ = run_a_minute(world)
    assert len(limited) >= 0.75 * 60 * per_s
    assert len(dead.messages) <= DELAYED_TURNS_MAX + 2 * per_s + 10


def test_plain_task_starts_although_the_workers_cannot_keep_up_with_a_rate() -> None:
    world, route = World(rate("api", 10)), Route(workers=4, prefetch=16)
    world.pause("api", 1_000)
    for _ in range(500):
        world.send(route, "api", 1_000)
    plain = []
    world.keep_sending(5_000, lambda: plain.append(world.send(route, "")))
    world.run(100_000)
    assert max(task.waited_ms for task in plain[:12]) < 40_000


@pytest.mark.more
def test_turns_that_outlast_their_grace_period_are_not_followed_by_more() -> None:
    world, route = World(rate("api", 10), *(lock(f"key{number}") for number in range(400))), Route(workers=4, prefetch=16)
    world.pause("api", 500)
    for number in range(400):
        world.send(route, f"key{number} api", world.random.randint(5_000, 15_000))
    world.run(20_000)
    plain = world.send(route, "")
    world.run(5 * MINUTE_MS)
    assert plain.end == "done"


@pytest.mark.more
def test_tenant_that_is_short_of_permits_leaves_a_shared_rate_to_others() -> None:
    world, idle, others = World(rate("api", 10), limit("tenant", 4)), Route("idle"), []
    route = busy_route(world, workers=8, varies=True)
    for _ in range(300):
        world.send(route, "tenant api", 3_000)
    world.keep_sending(500, lambda: others.append(world.send(idle, "api")))
    world.run(2 * MINUTE_MS)
    assert max(task.waited_ms for task in others[:-2]) < 1_000


def test_task_of_a_busy_route_gets_a_slow_rate_that_a_fast_route_always_uses() -> None:
    world, fast, busy = World(rate("api", 1)), Route("fast"), Route("busy", trip_ms=5_500, sleep_ms=0)
    for _ in range(100):
        world.send(fast, "api")
    task = world.send(busy, "api")
    world.run(MINUTE_MS)
    assert task.end == "done"


# --- the order at a lock ---------------------------------------------------------------------------------------------------------


def in_order_of_start(tasks: list[Task]) -> list[str]:
    return [task.id for task in sorted(tasks, key=lambda task: task.sent_ms + task.waited_ms)]


@pytest.mark.quick(2, more=2)
@pytest.mark.parametrize("seed", range(60))
def test_tasks_of_a_lock_start_in_order_whatever_else_they_need(seed: int) -> None:
    """Their further limits have room, but for a rate that all of them may need.  They use several routes, or one that is busy."""
    draw = Random(seed)
    own_locks = [lock(f"own{number}") for number in range(20)]
    limits = lock("repository"), limit("server", 5), rate("fast", 100, 10), rate("slow", 2)
    world = World(*limits, *own_locks, seed=seed, is_checked=True)
    routes = [draw_busy_route(world)] if seed % 2 else [Route(name) for name in "abc"]
    common, tasks = draw.choice(("", "slow")), []

    def send() -> None:
        own, further = draw.choice(("", "", f"own{len(tasks)}")), draw.choice(("", "", "server", "fast", "server fast"))
        group = draw.choice(("", "", "tenant"))
        tasks.append(world.send(draw.choice(routes), f"{own} repository {further} {common}", draw.choice((10, 700)), group=group))

    for at_ms in draw.sample(range(0, draw.choice((500, 5_000, 30_000)), 10), 20):
        world.after(at_ms, send)
    world.after(draw.randrange(10_000), world.pause, "repository", 1_000)
    world.after(draw.randrange(10_000), world.hold, "repository", 1_000)
    world.run(300_000, until=lambda: len(tasks) == 20 and all(task.end for task in tasks))
    assert in_order_of_start(tasks) == [task.id for task in tasks]


@pytest.mark.parametrize("others", ["", "rate"])
def test_tenants_take_turns_at_a_lock_and_each_keeps_its_order(others: str) -> None:
    world = World(lock("printer"), limit("large", 9), limit("small", 9), limit("server", 5), rate("rate", 5))
    routes, large, small = [Route("a"), Route("b")], [], []
    for number in range(100):
        further = "server" if number % 30 == 29 else ""
        route = routes[number % 7 == 6]
        world.after(
            number, lambda *call: large.append(world.send(*call, 100, group="large")), route, f"large printer {further} {others}"
        )
    world.after(500, world.send, routes[0], "printer")
    world.run(1_000)
    world.keep_sending(2_000, lambda: small.append(world.send(routes[0], f"small printer {others}", 100, group="small")))
    world.run(25_000)
    assert max(task.waited_ms for task in small) < 1_000
    assert in_order_of_start(large) == [task.id for task in large]


def test_route_without_workers_keeps_a_lock_from_others_for_seconds() -> None:
    world, dead, alive = World(lock("repository"), limit("server", 5)), Route("dead"), Route("alive")
    world.hold("repository", 1_000)
    for uses in ["repository", "repository server"] * 5:
        world.send(dead, uses)
    world.run(500)
    stop_workers(dead)
    tasks = [world.send(alive, uses, 500) for uses in ["repository", "repository", "repository server"] * 5]
    world.run(11_000)
    assert in_order_of_start(tasks) == [task.id for task in tasks]


def test_task_that_waits_for_a_further_limit_leaves_the_lock_to_later_ones() -> None:
    world, route = World(lock("repository"), lock("server")), Route()
    world.hold("repository", 1_000), world.hold("server", 5_000)
    push = world.send(route, "repository server")
    commits = [world.send(route, "repository", 500) for _ in range(20)]
    world.run(6_000)
    assert commits[0].waited_ms < 1_100
    assert push.waited_ms < 5_600


def test_task_with_three_locks_keeps_none_idle_while_earlier_tasks_wait_for_them() -> None:
    world, route = World(*map(lock, "abc")), Route()
    earlier = [world.send(route, name, world.random.randint(100, 300)) for name in "abc" * 30]
    task = world.send(route, "a b c")
    world.run(10_000)
    longest_ms = max(sum(each.run_ms for each in earlier if name in each.uses) for name in "abc")
    assert longest_ms < task.waited_ms < 1.1 * longest_ms
