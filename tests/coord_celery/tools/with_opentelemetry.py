"""The depot's app with OpenTelemetry's instrumentation, which writes its spans to a file."""

import json

from coord_celery import singleton_task
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult

from tests.coord_celery.tools.depot import app_of_process, echo, make_calls, write_record


class ToFile(SpanExporter):
    def export(self, spans):
        for span in spans:
            write_record({"type": "span", **json.loads(span.to_json())})
        return SpanExportResult.SUCCESS


provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(ToFile()))
trace.set_tracer_provider(provider)
CeleryInstrumentor().instrument()
app = app_of_process()
refresh = singleton_task(app, name="refresh", shared=False, debounce=0.01)(echo)

if __name__ == "__main__":
    with trace.get_tracer("depot").start_as_current_span("caller"):
        write_record({"type": "calls", **make_calls(app, "gate"), "debounced": refresh.delay("page").id})
