"""The depot's app with sentry-sdk, which writes to a file instead of the network."""

import sentry_sdk
from coord_celery import singleton_task
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport

from tests.coord_celery.tools.depot import app_of_process, echo, make_calls, write_record


class ToFile(Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            write_record({"type": item.type, "payload": item.payload.json})


sentry_sdk.init(
    dsn="http://key@127.0.0.1/1",
    transport=ToFile,
    traces_sample_rate=1.0,
    integrations=[CeleryIntegration(monitor_beat_tasks=True)],
)
app = app_of_process()
refresh = singleton_task(app, name="refresh", shared=False, debounce=0.01)(echo)


@app.task(name="fail")
def fail():
    raise ValueError("this error is real")


if __name__ == "__main__":
    with sentry_sdk.start_span(name="caller"):
        write_record({"type": "calls", **make_calls(app, "gate"), "debounced": refresh.delay("page").id})
    sentry_sdk.flush()
