"""`coord topic` against a real cluster: published messages are read back, and exit codes identify errors."""

import json
import subprocess

import coord_core
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import Dev, coord


def topic(cluster: Dev, *words: str, output: str = "table") -> subprocess.CompletedProcess[str]:
    return coord("--url", cluster.url, "-o", output, "topic", *words)


def test_published_messages_are_read_back(cluster: Dev) -> None:
    """They are printed as raw bytes, or with all their metadata."""
    found = topic(cluster, "publish", "/cli", "one", "two", "--key", "k", "--header", "by=test")
    assert (found.returncode, found.stdout.split()) == (0, ["0", "1"])
    assert topic(cluster, "read", "/cli", output="plain").stdout == "one\ntwo\n"
    document = json.loads(topic(cluster, "read", "cli", "--from", "1", output="jsonl").stdout)
    assert (document["offset"], document["payload"], document["key"], document["headers"]) == (1, "two", "k", {"by": "test"})
    assert topic(cluster, "read", "/cli", "--from", "1h", "--limit", "1", output="plain").stdout == "one\n"
    assert topic(cluster, "read", "/cli", "--from", "latest", output="plain").stdout == ""
    assert "two" in topic(cluster, "read", "/cli").stdout


def test_read_prints_all_messages_and_names_those_that_were_deleted(cluster: Dev) -> None:
    with coord_core.connect(cluster.url) as client:
        client.topic("/long").create(max_records=1_280)
        for start in (0, 1_000):
            client.topic("/long").publish_all(coord_core.OutgoingMessage(b"%d" % (start + number)) for number in range(1_000))
    found = topic(cluster, "read", "/long", "--from", "0", output="plain")
    assert found.stdout.split() == [str(number) for number in range(720, 2_000)]
    assert "the messages 0 to 719 are missing" in found.stderr
    assert "--from 1170" in topic(cluster, "read", "/long", "--limit", "450").stderr


def test_binary_keys_and_headers_are_printed_without_loss(cluster: Dev) -> None:
    keys = {b"\xff": r"\xff", rb"\xff": r"\\xff", "\x85é\t".encode(): r"\xc2\x85é\t", b"-": r"\x2d", None: "-"}
    with coord_core.connect(cluster.url) as client:
        for key in keys:
            client.topic("/binary").publish(b"\xfe", {"text": "é", "raw": b"\x80"}, key)
    lines = topic(cluster, "read", "/binary").stdout.splitlines()
    assert [line.split("\t")[2:] for line in lines] == [[text, r"\xfe"] for text in keys.values()]
    document = json.loads(topic(cluster, "read", "/binary", "--limit", "1", output="json").stdout)
    assert (document["key"], document["key_base64"]) == (None, "/w==")
    assert (document["headers"], document["headers_base64"]) == ({"text": "é"}, {"raw": "gA=="})


def test_a_message_is_published_once_however_often_the_script_runs(cluster: Dev) -> None:
    """The second run prints the offset of the first one's message."""
    for _ in range(2):
        assert topic(cluster, "publish", "/deploys", "release 42", "--once", "deploys/42").stdout.split() == ["0"]
    assert topic(cluster, "publish", "/deploys", "a", "b", "--once", "/deploys/43").returncode == Exit.USAGE


def test_topics_are_made_changed_listed_described_and_deleted(cluster: Dev) -> None:
    """An existing topic is not changed by accident."""
    assert topic(cluster, "create", "/kept", "--max-bytes", "10MiB", "--max-age", "0").returncode == 0
    assert topic(cluster, "create", "/kept").returncode == Exit.CONFLICT
    for note in ("changed the limits", "nothing was changed"):
        update = topic(cluster, "create", "/kept", "--max-records", "3", "--update")
        assert (update.returncode, note in update.stderr) == (0, True)
    for number in range(5):
        topic(cluster, "publish", "/kept", str(number))
    described = json.loads(topic(cluster, "describe", "/kept", output="json").stdout)
    assert (described["messages"], described["earliest"], described["max_records"]) == (3, 2, 3)
    assert (described["max_bytes"], described["max_age_s"], described["keeps_unread"]) == (10 * 1024**2, None, False)
    assert "max_records\t3" in topic(cluster, "describe", "/kept").stdout
    assert topic(cluster, "ls", "/kep", output="plain").stdout.split()[:4] == ["/kept", "3", "2", "5"]
    assert topic(cluster, "delete", "/kept").returncode == 0
    assert topic(cluster, "describe", "/kept").returncode == Exit.NOT_FOUND
    assert topic(cluster, "read", "/kept").returncode == Exit.NOT_FOUND


def test_consumer_group_resumes_and_can_be_rewound(cluster: Dev) -> None:
    """`lag` shows how many messages are left for the group."""
    topic(cluster, "publish", "/work", "a", "b", "c")
    read = ("read", "/work", "--follow", "--group", "shell", "--limit", "2")
    assert topic(cluster, *read, output="plain").stdout == "a\nb\n"
    assert topic(cluster, "lag", "/work", output="plain").stdout == "shell\t2\t1\t\t0\n", "no consumer, and nothing was missed"
    assert topic(cluster, "seek", "/work", "shell", "1").returncode == 0
    assert topic(cluster, *read, output="plain").stdout == "b\nc\n"
    assert "shell" in topic(cluster, "lag", "/work").stdout


def test_group_with_an_active_consumer_cannot_be_rewound(cluster: Dev) -> None:
    """The error names the consumer, and what to do."""
    with coord_core.connect(cluster.url) as client:
        client.topic("/consumed").publish(b"a")
        with client.topic("/consumed").subscribe("earliest", group="g") as messages:
            messages.start()
            found = topic(cluster, "seek", "/consumed", "g", "0")
    assert (found.returncode, found.stderr.count("stop this consumer first")) == (Exit.CONFLICT, 1)


def test_invalid_topic_position_is_a_usage_error(cluster: Dev) -> None:
    """The error lists the valid forms."""
    found = topic(cluster, "read", "/cli", "--from", "whenever")
    assert found.returncode == Exit.USAGE
    assert "is not a position" in found.stderr
    assert topic(cluster, "create", "/t", "--max-bytes", "lots").returncode == Exit.USAGE
    assert topic(cluster, "read", "/cli", "--group", "g").returncode == Exit.USAGE


def test_superscript_is_no_position_and_no_size(cluster):
    assert "is not a position" in topic(cluster, "read", "/cli", "--from", "10²").stderr
    assert "is not a size" in topic(cluster, "create", "/t", "--max-bytes", "1024²").stderr


def test_text_is_not_printed_like_the_bytes_that_it_spells(cluster: Dev) -> None:
    shown = {b"a\nb": r"a\nb", rb"a\nb": r"a\\nb", b"a ": r"a\x20", "a\u200b".encode(): r"a\xe2\x80\x8b", rb'"\""': r'"\""'}
    with coord_core.connect(cluster.url) as client:
        for data in shown:
            client.topic("/spelled").publish(data)
            client.group("/spelling").join(data)
        members = coord("--url", cluster.url, "group", "ls", "/spelling").stdout.splitlines()
    assert [line.split("\t")[3] for line in topic(cluster, "read", "/spelled").stdout.splitlines()] == list(shown.values())
    assert [line[members[0].index("METADATA") :].split()[0] for line in members[1:]] == list(shown.values())


def test_lag_names_a_next_message_that_exists(cluster: Dev) -> None:
    with coord_core.connect(cluster.url) as client:
        client.topic("/short").create(max_records=2)
        client.topic("/short").seek("slow", "earliest")
        for _ in range(5):
            client.topic("/short").publish(b"")
    [group] = json.loads(topic(cluster, "lag", "/short", output="json").stdout)["groups"]
    assert (group["committed"], group["next"], group["lag"], group["missed"]) == (0, 3, 2, 3)
