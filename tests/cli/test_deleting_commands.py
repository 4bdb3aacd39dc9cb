"""A command that deletes something says on stderr if there was no such thing, and needs no further rights for that."""

import pytest

from coord_core.cli.exits import Exit
from tests.cli.on_a_node import run_here
from tests.support.access_cluster import Cluster

pytestmark = pytest.mark.usefixtures("machine")


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("deleting"))
    yield cluster
    cluster.stop()


@pytest.mark.parametrize(
    ("token", "command", "code", "said"),
    [
        ("shop", "topic delete /shop/typo", Exit.OK, "there is no topic /shop/typo"),
        ("shop", "topic forget /shop/typo group", Exit.NOT_FOUND, "there is no topic /shop/typo"),
        ("shop", "locks forget /shop/typo", Exit.NOT_FOUND, "/shop/typo is not recorded as done"),
        ("shop", "parking drop /shop/lot key typo", Exit.NOT_FOUND, "has no piece typo"),
        ("shop", "parking call-next /shop/lot typo", Exit.NOT_FOUND, "nothing to skip"),
        ("shop", "-n shop airflow-claims free typo", Exit.NOT_FOUND, "there is no claim typo"),
        ("shop-operator", "locks break /shop/typo --token 1 --reason test", Exit.NOT_FOUND, "/shop/typo"),
        ("shop-operator", "group remove /shop/group typo", Exit.NOT_FOUND, "typo"),
        ("shop-operator", "group remove /shop/group 4711", Exit.NOT_FOUND, "4711"),
        ("operate", "sessions kill 4711", Exit.NOT_FOUND, "there is no session 4711"),
        ("operate", "sessions kill 4711 --force", Exit.NOT_FOUND, "there is no session 4711"),
        ("admin", "members remove typo", Exit.NOT_FOUND, "has no node 'typo'"),
        ("admin", "members remove typo --approval", Exit.NOT_FOUND, "typo is not approved"),
        ("admin", "access revoke typo", Exit.NOT_FOUND, "no access token for 'typo'"),
    ],
)
def test_typo_is_reported_on_stderr(secured, token, command, code, said):
    done = run_here("--url", secured.url(token), *command.split(), code=code)
    assert said in done.stderr
    assert done.stdout == ""


@pytest.mark.parametrize("output", ["table", "json"])
def test_empty_topic_is_missing_only_after_it_was_deleted(secured, output):
    secured.owner.topic("/shop/empty").create()
    words = ("--url", secured.url("shop", "/shop"), "-o", output, "topic", "delete", "/empty")
    first, second = run_here(*words), run_here(*words)
    assert (first.stdout, first.stderr, second.stdout) == ("", "", "")
    assert "there is no topic /empty in the namespace /shop" in second.stderr


@pytest.mark.parametrize("token", ["monitor", "read", "mail"])
def test_refused_topic_delete_names_the_role_for_deleting(secured, token):
    done = run_here("--url", secured.url(token), "topic", "delete", "/shop/typo", code=Exit.AUTH)
    assert "TopicInfo" not in done.stderr
    assert "no topic" not in done.stderr


@pytest.mark.parametrize("token", ["monitor", "read", "mail"])
def test_refused_topic_forget_names_the_role_for_forgetting(secured, token):
    done = run_here("--url", secured.url(token), "topic", "forget", "/shop/typo", "group", code=Exit.AUTH)
    assert "TopicInfo" not in done.stderr


@pytest.mark.parametrize("output", ["table", "json"])
def test_topic_forget_removes_only_its_group_and_only_without_a_consumer(secured, output):
    topic = secured.owner.topic(f"/shop/{output}")
    topic.publish(b"stays")
    for group in ("billing", "biling"):
        topic.seek(group, 0)
    words = ("--url", secured.url("shop", "/shop"), "-o", output, "topic", "forget", f"/{output}", "biling")
    topic.claim("biling")
    assert "stop this consumer first" in run_here(*words, code=Exit.CONFLICT).stderr
    topic.release("biling")
    done = run_here(*words)
    assert (done.stdout, done.stderr) == ("", f"removed the group biling from /{output}\n")
    assert [(group.name, group.lag) for group in topic.info().groups] == [("billing", 1)]
    assert "has no group biling" in run_here(*words, code=Exit.NOT_FOUND).stderr
