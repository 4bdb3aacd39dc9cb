"""Publishes singleton tasks, and reserves their keys until they run.  `coord_celery.reservations` has the values in the cluster.

- `publish`: one call.  `many`: many calls that share commits.  `debounce`: calls that share a run.
- `sent_again`: tasks whose message may be lost.  `unsent`: calls that have failed.
- `ended`: queries the result backend, without hanging.  `status`: finds the task of a key, without publishing.
- `recorded`: calls of an app that records events.  `singleton`: the type of a task.
"""
