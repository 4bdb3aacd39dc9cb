"""Takes the README's picture of the console, with real workers; a minute.  It needs what `make test-more` installs.

Run it with the Python of the virtual environment.  The workers import this module as their app.
"""

import os
import shutil
import subprocess
import sys
import time

from celery import Celery
from celery.schedules import crontab
from coord_celery import Limit, init_app, limited_task, singleton_task

from examples.demo.stage import ROOT, Process, Stage

PICTURE = ROOT / "docs" / "console.png"
#: Without these options, Chromium checks for updates online.
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-gpu", "--disable-quic", "--disable-sync"]

app = init_app(Celery("shop"))


def configure(directory: str, url: str) -> None:
    app.conf.update(broker_url=f"redis+socket://{directory}/redis.sock", coord_url=url)
    app.conf.update(coord_events_topic="/celery/events", coord_session_ttl=6)


if "DEMO_DIRECTORY" in os.environ:
    configure(os.environ["DEMO_DIRECTORY"], os.environ["DEMO_COORD_URL"])


@app.task(name="shop.send_mail")
def send_mail(order: int) -> None:
    time.sleep(0.02)


@app.task(name="shop.render_video", queue="video")
def render_video(video: int) -> None:
    time.sleep(0.1)


@singleton_task(app, name="shop.bill_customers")
def bill_customers() -> None:
    raise OSError("no space left on device")


@singleton_task(app, name="shop.import_prices")
def import_prices() -> None:
    time.sleep(0.1)


crm = Limit("crm", limit=2)


@limited_task(app, name="shop.push_contact", limits=[crm])
def push_contact(contact: int) -> None:
    time.sleep(0.1)


app.conf.beat_schedule = {
    "nightly billing": {"task": "shop.bill_customers", "schedule": crontab(hour=3, minute=0)},
    "prices": {"task": "shop.import_prices", "schedule": 10},
}


def start_worker(stage: Stage, name: str, *options: str) -> Process:
    worker = stage.start(name, ["-m", "celery", "-A", "scripts.picture", "worker", "-n", name, "-l", "info", *options])
    stage.until(lambda: "ready." in (stage.directory / f"{name}.log").read_text(), f"{name} is ready")
    return worker


def create_problems(stage: Stage) -> None:
    start_worker(stage, "celery@web1", "-c", "4")
    start_worker(stage, "celery@web2", "-P", "threads")
    stage.start("beat", ["-m", "celery", "-A", "scripts.picture", "beat", "-S", "coord"])
    crm.pause("2h")
    for number in range(60):
        send_mail.delay(number)
        push_contact.delay(number)
    for number in range(214):
        render_video.delay(number)
    time.sleep(20)  # until the beat leads
    stage.start("run", ["-m", "celery", "-A", "scripts.picture", "coord", "beat", "run", "nightly billing"]).wait()
    time.sleep(25)  # until the queue without a worker is an error


def take_picture(address: str) -> None:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=QUIET)
        page = browser.new_page(viewport={"width": 1200, "height": 900})
        page.goto(address)
        page.wait_for_selector("text=billing has failed")
        page.screenshot(path=PICTURE)


def main() -> None:
    with Stage() as stage:
        stage.start_cluster()
        socket = stage.directory / "redis.sock"
        options = ["--port", "0", "--unixsocket", str(socket), "--save", ""]
        with subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL) as redis:
            try:
                stage.until(socket.exists, "Redis listens")
                configure(str(stage.directory), stage.url)
                create_problems(stage)
                command = ["-m", "coord_core.cli.main", "--url", stage.url, "console", "--listen", "127.0.0.1:0"]
                console = stage.start("console", command, stdout=subprocess.PIPE)
                assert console.stdout is not None
                take_picture(console.stdout.readline().split()[-1])
            finally:
                app.coord_link.close()
                redis.terminate()
    print(PICTURE.relative_to(ROOT), file=sys.stderr)


if __name__ == "__main__":
    main()
