"""The URL of an etcd, the client of its JSON gateway, and what an owner learns about its etcd.  No etcd is needed."""

import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from coord_core.errors import InvalidConfig, LostTail, Unavailable
from coord_core.storage.api import Batch
from coord_core.storage.disk_space import SpaceLevel
from coord_core.storage.engine.etcd import client as etcd_client
from coord_core.storage.engine.etcd.client import EtcdClient, EtcdLink, KeyValue, NoSpace, Refusal, put
from coord_core.storage.engine.etcd.health import EtcdHistory
from coord_core.storage.engine.etcd.keys import Keys, numbers, read_record
from coord_core.storage.engine.etcd.storage import EtcdStorage
from coord_core.storage.engine.etcd.url import EtcdOptions, parse
from coord_core.storage.engine.etcd.writer import OPERATIONS_MAX, REQUEST_BYTES_MAX, _Operation, _split_into_requests
from coord_core.storage.record_rows import pack
from coord_core.types import TopicNumber
from tests.storage.etcd_in_memory import Answer, EtcdInMemory, gateway
from tests.storage.sample_data import BOOTSTRAP, entries
from tests.storage.topic_records import records
from tests.support.authority import Authority

# --- the URL ---------------------------------------------------------------------------------------------------------------------


def test_etcd_url_defaults_to_the_standard_port_and_key_prefix() -> None:
    assert parse("etcd://db1") == EtcdOptions((("db1", 2379),), "/coord/")


def test_all_parts_of_a_url_are_parsed() -> None:
    found = parse("etcd://me:p%40ss%2Fw@db1:1,[::1]:2,db3/apps/one/?ca=/ca.pem&cert=/c.pem&key=/k.pem")
    assert found.endpoints == (("db1", 1), ("::1", 2), ("db3", 2379))
    assert (found.prefix, found.user, found.password) == ("/apps/one/", "me", "p@ss/w")
    assert (found.ca, found.cert, found.key) == ("/ca.pem", "/c.pem", "/k.pem")
    assert "p@ss" not in repr(found)


WRONG = {
    "etcd://": "HOST:PORT",
    "etcd://db1:port": "HOST:PORT",
    "etcd://db1,,db2": "HOST:PORT",
    "etcd://@db1": "without a user",
    "etcd://me:secret/word@db1": "%2F",
    "etcd://db1?tls=yes": "unknown option 'tls'",
    "etcd://db1?ca=": "no value",
    "etcd://db1?ca=a&ca=b": "twice",
    "etcd://db1?ca=a&cert=b": "belong together",
    "etcd://db1?cert=a&key=b": "cert needs ca",
}


@pytest.mark.parametrize("url", WRONG)
def test_a_wrong_url_is_explained_without_its_password(url: str) -> None:
    with pytest.raises(InvalidConfig) as error:
        parse(url)
    assert WRONG[url] in error.value.message
    assert "secret" not in error.value.message


def test_unusable_tls_files_are_reported(tmp_path: Path) -> None:
    assert parse("etcd://db1").tls() is None
    assert parse("etcd://db1?ca=system").tls() is not None
    with pytest.raises(InvalidConfig, match=r"ca .*missing\.pem cannot be read"):
        parse(f"etcd://db1?ca={tmp_path}/missing.pem").tls()


# --- the client ------------------------------------------------------------------------------------------------------------------

FOUND = {"header": {"cluster_id": "14841639068965178418", "revision": "7"}, "kvs": [{"key": "YQ==", "mod_revision": "5"}]}


def link_to(*ports: int, user: str = "", opened: Callable[[EtcdLink], object] | None = None) -> EtcdLink:
    options = EtcdOptions(tuple(("127.0.0.1", port) for port in ports), "/coord/", user, "secret")
    return EtcdLink(EtcdClient(options), 60.0, opened)


def test_etcd_json_encodes_numbers_as_strings_and_bytes_as_base64() -> None:
    """That is protobuf's JSON mapping."""
    seen: list[Any] = []

    def answer(path: str, request: Any, _: str) -> Answer:
        seen.append((path, request))
        return 200, FOUND

    with gateway(answer) as port:
        found = link_to(port).range(b"\xff", limit=1)
    assert seen == [("/v3/kv/range", {"key": "/w==", "range_end": "", "limit": 1})]
    assert (found.header.cluster_id, found.header.revision) == (14841639068965178418, 7)
    assert found.kvs == [KeyValue(b"a", b"", 5)]


def test_client_fails_over_from_a_member_that_does_not_answer() -> None:
    """The member closes the connection, has no leader or is unreachable.  `opened` is called for each new connection."""
    asked: list[str] = []

    def member(name: str, found: Answer) -> Callable[[str, Any, str], Answer]:
        return lambda *_: (asked.append(name), found)[1]

    with ExitStack() as stack:
        silent = stack.enter_context(gateway(member("silent", (0, None))))
        lost = stack.enter_context(gateway(member("lost", (503, {"code": 14, "message": "etcdserver: no leader"}))))
        sound = stack.enter_context(gateway(member("sound", (200, FOUND))))
        opened: list[EtcdLink] = []
        link = link_to(silent, lost, sound, opened=opened.append)
        assert link.range(b"a").kvs
        assert link.range(b"a").kvs
        assert asked == ["silent", "lost", "sound", "sound"]
        assert len(opened) == 3
        with pytest.raises(Unavailable, match="no leader"):
            link_to(silent, lost).range(b"a")


ERRORS = {
    "space": (429, 8, "etcdserver: mvcc: database space exceeded", NoSpace),
    "busy": (429, 8, "etcdserver: too many requests", Unavailable),
    "rights": (403, 7, "etcdserver: permission denied", Refusal),
    "old revision": (400, 11, "etcdserver: mvcc: required revision has been compacted", Refusal),
    "time": (504, 4, "context deadline exceeded", Unavailable),
    "member that does not vote yet": (400, 9, "etcdserver: rpc not supported for learner", Unavailable),
}


def test_one_host_name_can_resolve_to_all_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """A headless service in Kubernetes does that.  A member that has lost the others still accepts connections."""
    with (
        gateway(lambda *_: (503, {"code": 14, "message": "etcdserver: no leader"})) as lost,
        gateway(lambda *_: (200, FOUND)) as sound,
    ):
        found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in (lost, sound)]
        monkeypatch.setattr(etcd_client, "getaddrinfo", lambda *_, **__: found)
        link = EtcdLink(EtcdClient(parse("etcd://etcd.svc")), 60.0)
        with pytest.raises(Unavailable, match="no leader"):
            link.range(b"a")
        assert link.range(b"a").kvs


@pytest.mark.parametrize("name", ERRORS)
def test_errors_are_classified_as_retryable_or_final(name: str) -> None:
    status, code, message, expected = ERRORS[name]
    answer = status, {"error": message, "code": code, "message": message}
    with gateway(lambda *_: answer) as port, pytest.raises(expected, match=message):
        link_to(port).txn([], [put(b"a", b"b")])


def test_missing_json_gateway_is_reported() -> None:
    with gateway(lambda *_: (404, "Not Found")) as port, pytest.raises(Refusal, match="--enable-grpc-gateway"):
        link_to(port).range(b"a")


def test_authentication_may_be_enabled_while_a_node_runs() -> None:
    """Until then, the etcd responds that authentication is not enabled."""
    has_users = False

    def answer(path: str, _: Any, token: str) -> Answer:
        if path == "/v3/auth/authenticate":
            off = {"code": 9, "message": "etcdserver: authentication is not enabled"}
            return (200, {"token": "one"}) if has_users else (400, off)
        return (200, FOUND) if token or not has_users else (400, {"code": 3, "message": "etcdserver: user name is empty"})

    with gateway(answer) as port:
        link = link_to(port, user="me")
        assert link.range(b"a").kvs
        has_users = True
        assert link.range(b"a").kvs


@pytest.mark.parametrize(("version", "loses"), [("3.5.2", True), ("3.5.3", False), ("3.4.23", False), ("3.6.0-rc.1", False)])
def test_etcd_release_that_loses_writes_is_refused(version: str, loses: bool) -> None:
    status = {"header": {}, "version": version}
    with gateway(lambda path, *_: (200, status if path == "/v3/maintenance/status" else {"header": {}})) as port:
        url = parse(f"etcd://127.0.0.1:{port}")
        with pytest.raises(InvalidConfig, match=f"etcd {version} may lose") if loses else nullcontext():
            EtcdStorage(url).close()


def test_expired_auth_token_is_replaced() -> None:
    """etcd's auth tokens expire after some minutes, and when the members are restarted."""
    valid = ["one"]

    def answer(path: str, request: Any, token: str) -> Answer:
        if path == "/v3/auth/authenticate":
            assert request == {"name": "me", "password": "secret"}
            return 200, {"token": valid[0]}
        return (200, FOUND) if token == valid[0] else (401, {"code": 16, "message": "etcdserver: invalid auth token"})

    with gateway(answer) as port:
        link = link_to(port, user="me")
        assert link.range(b"a").kvs
        valid[0] = "two"
        assert link.range(b"a").kvs


def test_with_tls_both_sides_show_a_certificate(tmp_path: Path) -> None:
    """Without the right TLS options, the error says what is probably missing."""
    authority = Authority(tmp_path / "ca")
    server, client = authority.issue("server"), authority.issue("client")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.file)
    context.load_cert_chain(server.cert or "", server.key)
    context.verify_mode = ssl.CERT_REQUIRED
    with gateway(lambda *_: (200, FOUND), context) as port:
        url = f"etcd://127.0.0.1:{port}"
        assert EtcdLink(EtcdClient(parse(f"{url}?ca={authority.file}&cert={client.cert}&key={client.key}")), 60.0).range(b"a").kvs
        with pytest.raises(Unavailable):
            EtcdLink(EtcdClient(parse(f"{url}?ca={authority.file}")), 60.0).range(b"a")
    with gateway(lambda *_: (0, None)) as port, pytest.raises(Unavailable, match="if it uses TLS, add ca=FILE"):
        link_to(port).range(b"a")


def test_closed_etcd_connection_does_not_reconnect() -> None:
    with gateway(lambda *_: (200, FOUND)) as port:
        link = link_to(port)
        link.range(b"a")
        link.close()
        link.close()
        with pytest.raises(Unavailable):
            link.range(b"a")


# --- keys and requests -----------------------------------------------------------------------------------------------------------


def test_keys_are_in_the_order_of_their_numbers() -> None:
    keys = Keys("/coord/")
    [row] = pack(records(5, 300, TopicNumber(9)))
    key = keys.record(row)
    assert numbers(key) == (304, 5)
    assert read_record(KeyValue(key, b"\x92\x01\xc4\x01a"))[:4] == (9, 5, 304, 1)
    assert keys.records_from(9, 304) <= key < keys.records_from(9, 305) < keys.records_from(10)
    assert keys.rows_from(9) < keys.rows_from(10) < keys.rows_from(300) < keys.log_end


def test_batch_is_split_into_requests_within_etcd_limits() -> None:
    """The last request has the operations that commit the batch."""
    last = [_Operation(700_000, {"n": "row"}), _Operation(100, {"n": "snapshot"})]
    assert list(_split_into_requests([], last)) == [[{"n": "row"}, {"n": "snapshot"}]]
    small = [_Operation(10, {"n": number}) for number in range(250)]
    assert [len(each) for each in _split_into_requests(small, last)] == [OPERATIONS_MAX, OPERATIONS_MAX, 52]
    large = [_Operation(REQUEST_BYTES_MAX // 2, {"n": number}) for number in range(5)]
    requests = list(_split_into_requests(large, last))
    assert [len(each) for each in requests] == [2, 2, 1, 2]
    assert requests[-1] == [{"n": "row"}, {"n": "snapshot"}]


def test_etcd_history_that_went_back_or_changed_cluster_is_detected() -> None:
    now = EtcdHistory(1, 100, 200)
    assert now.follows(now)
    assert EtcdHistory(1, 101, 200).follows(now)
    assert EtcdHistory(1, 101, 0).follows(now), "this user may not see the index"
    assert not EtcdHistory(2, 101, 201).follows(now)
    assert not EtcdHistory(1, 99, 201).follows(now)
    assert not EtcdHistory(1, 5000, 30).follows(now), "restored, and then used by others"


# --- what an owner learns about its etcd -----------------------------------------------------------------------------------------


@contextmanager
def owned() -> Iterator[tuple[EtcdInMemory, str, EtcdStorage]]:
    """Yield an etcd, its URL, and the storage of its owner."""
    server = EtcdInMemory()
    with gateway(server.answer) as port:
        url = f"etcd://127.0.0.1:{port}"
        with closing(EtcdStorage(parse(url))) as storage:
            yield server, url, own(storage)


def own(storage: EtcdStorage) -> EtcdStorage:
    assert storage.take(storage.observe(), "n1", "")
    if storage.load() is None:
        storage.form(BOOTSTRAP)
    return storage


def test_a_restored_etcd_is_noticed_with_the_next_connection() -> None:
    """The owner notices it although it lacks no entry, and so does the next owner."""
    with owned() as (server, url, storage):
        storage.write(Batch(entries(2, 3)))
        storage.beat()
        storage._link._drop_connection()
        storage.write(Batch(entries(5, 1)))
        server.restore()
        storage._link._drop_connection()
        with pytest.raises(LostTail):
            storage.write(Batch())
        with closing(EtcdStorage(parse(url))) as successor:
            start = successor.read_snapshot()
            assert start is not None
            assert successor.take(successor.observe(), "n2", "")
            assert successor.load_after(start.position) is None
            with pytest.raises(LostTail):
                successor.load()
            restored = successor.load_remains()
            assert restored is not None
            assert list(restored.entries) == entries(2, 4)


def test_write_after_a_deleted_log_row_is_refused() -> None:
    """The next owner must learn of the loss, too."""
    with owned() as (server, url, storage):
        storage.write(Batch(entries(2, 3)))
        server.delete(storage._keys.rows_from(storage._writer.end.seq), storage._keys.log_end)
        with pytest.raises(LostTail):
            storage.write(Batch(entries(5, 1)))
        with closing(EtcdStorage(parse(url))) as successor:
            assert successor.take(successor.observe(), "n2", "")
            with pytest.raises(LostTail):
                successor.load()


def test_written_bytes_count_against_the_quota_between_measurements() -> None:
    """A measurement takes place every second, and much can be written meanwhile."""
    with owned() as (server, _, storage):
        storage.beat()
        assert storage.measure_space().level is SpaceLevel.AMPLE
        server.size = (2 << 30) - (73 << 20)
        storage.beat()
        assert storage.measure_space().level is SpaceLevel.AMPLE
        storage.write(Batch(entries(2, 1, size=2 << 20)))
        assert storage.measure_space().level is SpaceLevel.LOW
        server.size = 1 << 20
        storage.beat()
        assert storage.measure_space().level is SpaceLevel.AMPLE
