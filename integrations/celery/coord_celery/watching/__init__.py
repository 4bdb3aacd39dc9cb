"""Shows operators what the tasks do, and why they do not run.  The data flows from top to bottom:

observer.py  in a worker: notes the outcome of each message
reports/     in a worker: stores the outcomes, the worker's state and the lengths of the queues in the cluster
monitoring/  anywhere: reads that, the locks and the topic of `events/`, and finds each task's state and the problems
console/     shows the result as pages and metrics.  `commands/tasks.py` shows it in a terminal
"""
