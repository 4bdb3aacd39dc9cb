"""Makes the event loop of a background thread: that of a blocking client, an embedded node or Celery's event recorder."""

from coord_core.system.event_loop import loop_factory

# uvloop is imported here, not by the first thread that needs it. A process that is forked while another thread imports a module
# inherits the held import lock, and hangs when it imports that module itself.
new_loop = loop_factory()
