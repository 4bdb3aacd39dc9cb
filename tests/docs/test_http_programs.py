"""One table of cases for the Node.js, Go and PHP modules and the shell recipe of examples/http.

The cluster needs an access token, and its console has a certificate of a private authority.  Each language has a worker in
http_workers/. Under the lock, a worker prints its fencing token every 0.1 s, until it is signalled to stop or the file `done`
exists.  It fails if the file `fail` exists.  A worker that is signalled to stop returns normally, so the module must report the
lost lock.

The cases mostly wait for leases and retries, so threads run several at a time, and each test waits for the result of one.
"""

import contextlib
import json
import os
import posixpath
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import quote, unquote

import pytest

import coord_core
from coord_core.config.derived import Derived
from coord_core.protocol.base import PATH_BYTES_MAX
from coord_core.server.ports import reserve
from tests.docs.http_proxy import Proxy, Request, Rule, first, lose_response, proxy, replying
from tests.support import tiers
from tests.support.authority import Authority
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.dev_cluster import COORD, TIMEOUT_S, coord
from tests.support.waiting import until

LANGUAGES = ("node", "go", "php", "sh")
FILES = Path(__file__).resolve().parents[2] / "examples" / "http"
WORKERS = Path(__file__).with_name("http_workers")
NAMESPACE = "/app"
#: Lease TTLs.  The short one is for cases in which the lease expires.  It leaves a busy machine 20 s to start the work, because the
#: programs refuse a lock that is granted too late.  The long one outlasts the test.
SHORT_TTL_S, LONG_TTL_S = 30, 600
#: Each case starts processes.  If dozens do so at once on two slow cores, a short lease ends before its program has started.
CASES_AT_ONCE = 6


@dataclass
class Cluster:
    url: str
    secret: str
    token: str
    ca: str
    #: The certificate of an unrelated authority.
    other_ca: str

    @contextlib.contextmanager
    def console(self) -> Iterator[tuple[str, subprocess.Popen]]:
        """Start a console, and return the address of its API."""
        command = tied_to_parent([*COORD, "--url", self.url, "console", "--listen", "127.0.0.1:0", "--tls-host", "127.0.0.1"])
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=os.environ | {"COORD_SECRET": self.secret}
        ) as process:
            try:
                yield f"{process.stdout.readline().split()[-1]}api/v1", process
            finally:
                process.kill()


class Run:
    """One case in one language, with a lock and a directory of its own."""

    def __init__(self, language: str, directory: Path, cluster: Cluster, api: str, client: coord_core.Client, go: Path) -> None:
        self.language, self.directory, self.cluster, self.api, self.client, self._go = language, directory, cluster, api, client, go
        self.name = f"/{directory.name}"
        self.stack = contextlib.ExitStack()

    def behind_proxy(self, **rules: Rule) -> Proxy:
        found = self.stack.enter_context(proxy(self.api, self.cluster.ca, rules))
        self.api = found.api
        return found

    def start(self, *, ttl: int = LONG_TTL_S, wait: int = 0, token: str | None = None, ca: str | None = None) -> None:
        environment = {
            "PATH": os.environ["PATH"],
            "API": self.api,
            "API_TOKEN": self.cluster.token if token is None else token,
            "NODE_EXTRA_CA_CERTS" if self.language == "node" else "API_CA": self.cluster.ca if ca is None else ca,
        }
        with (self.directory / "output").open("w") as output:
            self.process = subprocess.Popen(
                self._command(ttl, wait), cwd=self.directory, env=environment, stdout=output, stderr=subprocess.PIPE
            )
        self.stack.enter_context(self.process)
        self.stack.callback(self.process.kill)
        self.stack.callback((self.directory / "done").touch)

    def _command(self, ttl: int, wait: int) -> list[str | Path]:
        if self.language == "sh":  # replace the two lines of the recipe that a user edits
            _, _, _, recipe = (FILES / "clean.sh").read_text().split("\n", 3)
            settings = f"name={shlex.quote(self.name)} ttl={ttl} wait={wait}\nset -- sh {shlex.quote(str(WORKERS / 'work.sh'))}\n"
            (self.directory / "clean.sh").write_bytes(os.fsencode(settings + recipe))
            return ["sh", "clean.sh"]
        programs = {
            "node": ["node", WORKERS / "worker.mjs"],
            "go": [self._go],
            "php": ["php", "-d", "display_errors=stderr", "-d", "error_reporting=-1", WORKERS / "worker.php"],
        }
        return [*programs[self.language], self.name, str(ttl), str(wait)]

    def steps(self) -> list[int]:
        """Return the fencing token of each step of the work so far."""
        return [*map(int, (self.directory / "output").read_text().split("\n")[:-1])]

    def holder(self) -> int | None:
        """Return the fencing token of the holder that a Python program sees."""
        holder = self.client.lock(self.name).holder()
        return holder and holder.token

    def wait_for(self, condition: Callable[[], object]) -> None:
        until(lambda: time.sleep(0.05) or condition() or self.process.poll() is not None)
        assert condition(), self.end()

    def end(self) -> tuple[int, str]:
        """Wait until the program and all its children have ended; return its exit code and its errors."""
        errors = self.process.communicate(timeout=TIMEOUT_S)[1].decode(errors="replace")
        assert self.cluster.token not in errors
        return self.process.returncode, errors

    def assert_works(self) -> None:
        self.wait_for(self.steps)
        assert self.steps()[-1] == self.holder()

    def assert_succeeds(self) -> None:
        self.assert_works()
        (self.directory / "done").touch()
        code, errors = self.end()
        assert code == 0, errors
        # The shell program may print errors when it runs behind a proxy, because curl reports each failed request.
        assert not errors or (self.language == "sh" and self.api.startswith("http:"))
        assert self.holder() is None

    def assert_fails(self, message: str = "") -> None:
        code, errors = self.end()
        assert code > 0
        assert errors
        assert message in errors
        if message and self.language == "sh":
            assert code == {"HTTP 423": 75, "the lock is lost": 76, "the work has failed": 9}.get(message, 1)

    def assert_never_works(self, message: str = "") -> None:
        (self.directory / "done").touch()
        self.assert_fails(message)
        assert self.steps() == []

    def assert_stops_before_next_holder(self) -> None:
        lock = self.client.lock(self.name)
        assert lock.acquire(timeout=TIMEOUT_S)
        steps = self.steps()
        self.assert_fails("the lock is lost")
        assert self.steps() == steps
        lock.release()


# --- leases ----------------------------------------------------------------------------------------------------------------------


def dead_console_stops_the_work(run: Run):
    run.api, console = run.stack.enter_context(run.cluster.console())
    run.start(ttl=SHORT_TTL_S)
    run.assert_works()
    console.kill()
    run.assert_stops_before_next_holder()


def failing_renewals_stop_the_work(rule: Rule, run: Run):
    run.behind_proxy(PUT=rule, DELETE=replying(502))
    run.start(ttl=SHORT_TTL_S)
    run.assert_works()
    run.assert_stops_before_next_holder()


def shorter_ttl_of_the_response_counts(run: Run):
    """As on an asynchronous database."""

    def shorten(request: Request):
        request.path = request.path.replace(f"ttl={LONG_TTL_S}", f"ttl={SHORT_TTL_S}")
        return request.forward()

    run.behind_proxy(POST=shorten, PUT=replying(503), DELETE=replying(503))
    run.start()
    run.assert_works()
    run.assert_stops_before_next_holder()


def work_outlasts_the_ttl_and_a_failed_renewal(run: Run):
    run.behind_proxy(PUT=first(replying(503)))
    run.start(ttl=SHORT_TTL_S)
    run.assert_works()
    time.sleep(SHORT_TTL_S + 1)
    run.assert_succeeds()


def lease_with_little_time_left_is_renewed(run: Run):
    """As after a slow response, or after a wait that is much longer than the TTL."""

    def shorten(request: Request):
        status, body = request.forward()
        time_to_stop_s = LONG_TTL_S / 5 if run.language in ("node", "go") else 0
        return status, json.dumps(json.loads(body) | {"valid_for": time_to_stop_s + 20}).encode()

    seen = run.behind_proxy(POST=shorten)
    run.start()
    run.wait_for(lambda: "PUT" in seen.methods)
    run.assert_succeeds()


def broken_lock_stops_the_work_before_the_release(run: Run):
    statuses, steps_at_release = [], []

    def renew(request: Request):
        response = request.forward()
        statuses.append(response[0])
        return response

    def release(request: Request):
        steps_at_release.append(run.steps())
        return request.forward()

    run.behind_proxy(PUT=renew, DELETE=release)
    run.start(ttl=SHORT_TTL_S)
    run.assert_works()
    run.client.lock(run.name).break_(run.holder(), "a test")
    run.assert_fails("the lock is lost")
    assert statuses.count(410) == 1
    assert steps_at_release == [run.steps()]


def killed_program_leaves_no_work_behind(run: Run):
    run.start()
    run.assert_works()
    run.process.kill()
    assert run.end()[0] == -signal.SIGKILL


def terminated_program_leaves_no_work_behind(run: Run):
    run.start()
    run.assert_works()
    run.process.terminate()
    assert run.end()[0] != 0


def failed_work_releases_the_lock(run: Run):
    (run.directory / "fail").touch()
    run.start()
    run.assert_fails("the work has failed")
    assert run.holder() is None


def failed_release_is_no_error(run: Run):
    run.behind_proxy(DELETE=replying(502))
    (run.directory / "done").touch()
    run.start()
    assert run.end() == (0, "")
    assert run.steps()


# --- taking the lock -------------------------------------------------------------------------------------------------------------


def held_lock_is_refused(wait: int, run: Run):
    with run.client.lock(run.name):
        run.start(wait=wait)
        run.assert_never_works("HTTP 423")


def waits_for_the_holder(run: Run):
    with run.client.lock(run.name):
        run.start(wait=120)
        run.wait_for(run.client.lock(run.name).waiters)
        assert run.steps() == []
    run.assert_succeeds()


def request_is_repeated(rule: Rule, run: Run):
    """Without the same key, the program would get 423 after a lost response, from its own lease."""
    run.behind_proxy(POST=first(rule))
    run.start()
    run.assert_succeeds()


def cut_response(request: Request):
    status, body = request.forward()
    return status, body[:-1]


def bad_responses_start_no_work(rule: Rule, requests_max: int, run: Run):
    seen = run.behind_proxy(POST=rule)
    run.start()
    run.assert_never_works()
    assert 0 < seen.methods.count("POST") <= requests_max
    assert "GET" not in seen.methods


def dead_console_starts_no_work(run: Run):
    run.api = f"https://127.0.0.1:{run.stack.enter_context(reserve('127.0.0.1')).getsockname()[1]}/api/v1"
    run.start()
    run.assert_never_works()


def late_grant_starts_no_work(run: Run):
    """`valid_for` counts from the start of the request."""

    def delay(request: Request):
        response = request.forward()
        time.sleep(json.loads(response[1])["valid_for"])
        return response

    run.behind_proxy(POST=delay)
    run.start(ttl=6, wait=60)
    run.assert_never_works("too late")


# --- access tokens, TLS and names -------------------------------------------------------------------------------------------------


def token_is_refused(token: str, run: Run):
    run.start(token=token)
    run.assert_never_works("HTTP 401")


def token_may_end_with_a_newline(run: Run):
    run.behind_proxy(POST=first(lose_response))  # force a retry: the newline must not cut off the Idempotency-Key header
    run.start(token=f"{run.cluster.token}\n")
    run.assert_succeeds()


def token_is_on_no_command_line(run: Run):
    commands = []

    def list_processes(request: Request):
        for file in Path("/proc").glob("[0-9]*/cwd"):
            with contextlib.suppress(OSError):
                if file.readlink() == run.directory:
                    commands.append(file.with_name("cmdline").read_text())
        return request.forward()

    run.behind_proxy(POST=list_processes)
    run.start()
    run.assert_succeeds()
    assert commands
    assert run.cluster.token not in "".join(commands)


def certificate_is_refused(ca: Callable[[Cluster], str], run: Run):
    run.start(ca=ca(run.cluster))
    run.assert_never_works("certificate")


def name_is_the_same_as_in_python(end: str, run: Run):
    run.name += end
    run.start()
    run.assert_succeeds()


def longest_name_is_the_same_as_in_python(run: Run):
    name_is_the_same_as_in_python("#" * (PATH_BYTES_MAX - len(NAMESPACE + run.name)), run)


def name_is_refused_as_in_python(form: str, run: Run):
    run.name = form.format(run.name[1:])
    with pytest.raises(coord_core.InvalidRequest):
        run.client.lock(run.name)
    run.start()
    run.assert_never_works()


def name_that_a_proxy_changes_is_refused(run: Run):
    """nginx does this if `proxy_pass` has a path."""

    def normalize(request: Request):
        path, _, query = request.path.partition("?")
        request.path = f"{quote(posixpath.normpath(unquote(path)))}?{query}"
        return request.forward()

    run.behind_proxy(POST=normalize, DELETE=normalize)
    plain, run.name = run.name, f"/in/..{run.name}"
    run.start()
    run.assert_never_works("got the lock")
    assert run.client.lock(plain).holder() is None


NAMES = {
    "plain": "/jobs/nightly",
    "hash": "/bug#12",
    "query": "/a?ttl=1&b=c+d;e",
    "percent": "/a%2Fb%.csv",
    "dots": "/./in/../a/..",
    "backslash": "/a\\..\\b\\n",
    "unicode": "/Zürich/u\u0308/東京/🔒",
    "ascii": "/" + "".join(map(chr, range(1, 128))),
    "repeated": "/" + "a" * 64,
    "whitespace at the end": "/a \t\n",
}
BAD_NAMES = {"empty": "", "dots": "..", "no slash": "{}", "two slashes": "//{}", "slash at the end": "/{}/"}

#: All cases, the slowest first.
CASES: dict[str, Callable[[Run], None]] = {
    "dead console stops the work": dead_console_stops_the_work,
    "work outlasts the ttl": work_outlasts_the_ttl_and_a_failed_renewal,
    "renewals hang": partial(failing_renewals_stop_the_work, Request.hang),
    "renewals get HTML": partial(failing_renewals_stop_the_work, replying(200)),
    "renewals get empty JSON": partial(failing_renewals_stop_the_work, replying(200, b"{}")),
    "shorter ttl": shorter_ttl_of_the_response_counts,
    "little time left": lease_with_little_time_left_is_renewed,
    "response hangs": partial(request_is_repeated, lambda request: lose_response(request) or request.hang()),
    "broken lock": broken_lock_stops_the_work_before_the_release,
    "late grant": late_grant_starts_no_work,
    "dead console starts no work": dead_console_starts_no_work,
    "always 500": partial(bad_responses_start_no_work, replying(500), 5),
    "always lost": partial(bad_responses_start_no_work, lose_response, 5),
    "always HTML": partial(bad_responses_start_no_work, replying(200), 5),
    "always empty": partial(bad_responses_start_no_work, replying(200, b""), 5),
    "always empty JSON": partial(bad_responses_start_no_work, replying(200, b"{}"), 5),
    "redirect": partial(bad_responses_start_no_work, replying(302), 1),
    "unknown authority": partial(certificate_is_refused, lambda cluster: ""),
    "other authority": partial(certificate_is_refused, lambda cluster: cluster.other_ca),
    "lost response": partial(request_is_repeated, lose_response),
    "cut response": partial(request_is_repeated, cut_response),
    "504 after the grant": partial(request_is_repeated, lambda request: lose_response(request) or (504, b"")),
    "429": partial(request_is_repeated, replying(429)),
    "423 at once": partial(held_lock_is_refused, 0),
    "423 after a wait": partial(held_lock_is_refused, 1),
    "waits for the holder": waits_for_the_holder,
    "SIGKILL": killed_program_leaves_no_work_behind,
    "SIGTERM": terminated_program_leaves_no_work_behind,
    "failed work": failed_work_releases_the_lock,
    "failed release": failed_release_is_no_error,
    "no token": partial(token_is_refused, ""),
    "wrong token": partial(token_is_refused, "wrong"),
    "token with a newline": token_may_end_with_a_newline,
    "token on no command line": token_is_on_no_command_line,
    "name changed by a proxy": name_that_a_proxy_changes_is_refused,
    "name: longest": longest_name_is_the_same_as_in_python,
    **{f"name: {what}": partial(name_is_the_same_as_in_python, end) for what, end in NAMES.items()},
    **{f"bad name: {what}": partial(name_is_refused_as_in_python, form) for what, form in BAD_NAMES.items()},
}


#: The cases of every CI run.  The others run nightly.
ORDINARY_CASES = {
    *("renewals hang", "broken lock", "lost response", "423 at once", "waits for the holder", "SIGKILL", "failed work"),
    *("other authority", "wrong token", "name: ascii"),
}
assert CASES.keys() >= ORDINARY_CASES


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with reserve("127.0.0.1") as port:
        address = f"127.0.0.1:{port.getsockname()[1]}"
        made = json.loads(coord("init", address, "-o", "json").stdout)
        secret = Derived(made["secret"])
        (directory / "ca.pem").write_text(secret.authority)
        token = coord("--url", made["url"], "url", "--token-only").stdout.strip()
        server, _, query = made["admin_url"].partition("?")
        url = f"{server.rstrip('/')}{NAMESPACE}?{'&'.join(filter(None, (query, 'ttl=5m&timeout=1m')))}"
        command = tied_to_parent([*COORD, "server", "--quick-start", "--nodes", address, "--data-dir", str(directory / "data")])
        with subprocess.Popen(command, env=os.environ | {"COORD_SECRET": made["secret"]}) as node:
            try:
                yield Cluster(url, made["secret"], token, str(directory / "ca.pem"), str(Authority(directory / "other").file))
            finally:
                node.kill()


@pytest.fixture(scope="module")
def go_worker(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("go")
    for file in (FILES / "lock.go", WORKERS / "worker.go"):
        shutil.copy(file, directory)
    subprocess.run(["go", "build", "-o", "worker", "lock.go", "worker.go"], cwd=directory, check=True)
    return directory / "worker"


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest, secured: Cluster, go_worker: Path, tmp_path_factory: pytest.TempPathFactory):
    """Start the cases of all selected tests."""

    def run_case(case: str, language: str, directory: Path) -> None:
        run = Run(language, directory, secured, api, client, go_worker)
        with run.stack:
            CASES[case](run)

    selected = [
        item.callspec.params
        for item in request.session.items
        if getattr(item, "function", None) is test_http_program_passes_the_case_in_each_language
    ]
    with coord_core.connect(secured.url) as client, secured.console() as (api, _):
        client.wait_connected(TIMEOUT_S)
        with ThreadPoolExecutor(CASES_AT_ONCE) as threads:
            started = {}
            for each in selected:
                case, language = each["case"], each["language"]
                started[case, language] = threads.submit(run_case, case, language, tmp_path_factory.mktemp(language))
            yield started
            threads.shutdown(cancel_futures=True)


@pytest.mark.needs(*LANGUAGES, "curl", "jq")
@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("case", [tiers.more(case) if case in ORDINARY_CASES else tiers.slow(case) for case in CASES])
def test_http_program_passes_the_case_in_each_language(case: str, language: str, results: dict[tuple[str, str], Future]):
    results[case, language].result()
