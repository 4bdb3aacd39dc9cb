"""Records task and worker events on a durable topic, and calls handlers for each of them at least once.

settings    the app's settings
records     converts events to records of the topic and back
details     what the plugin adds to Celery's events: keys, and why a task has waited or was skipped
calls       records the calls that a publisher has sent, and its duplicates
logs        records the warnings and errors that a worker and its tasks log
buffer      the bounded queue from Celery's event loop to the recorder
recorder    the thread that publishes events to the topic; with "sync", a message is acknowledged when its last event is durable
losses      publishes `task-failed` for a run that was lost with its worker
handover    at a shutdown, hands the events that are not published yet to the broker
dispatcher  Celery's event dispatcher, which also passes events to the recorder
bootsteps   the bootsteps that add these to a worker
handlers    `@on_event`
event_types warns of a handler whose event type is probably a mistake
calling     runs async handlers and generators to their end
consumers   call the handlers of each group, from the position that the group has committed
receiver    `TopicReceiver`, a `celery.events.EventReceiver` that reads the topic
"""
