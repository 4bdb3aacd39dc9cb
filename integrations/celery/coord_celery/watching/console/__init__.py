"""The console's pages about Celery's tasks.  They show what `monitoring` reads, and need the packages of the extra `console`.

plugin.py        `CeleryPlugin`, which the console finds by its entry point: what it adds to the console's own pages
pages.py         the pages of a task, of a kind of task, of a schedule, and the lists of tasks and workers
repairs.py       the actions: pause and resume a limit, free a key, run a periodic task now
dismissal.py     the action that ends the report of lost tasks
keyed_limits.py  the paths below which names have the keys of calls
metrics.py       the metrics for Prometheus
"""
