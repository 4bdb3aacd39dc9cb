"""The checks of a namespace's tasks.  Each yields problems, and `problems.py` calls them all.

The docstring of a check says when it reports a problem, at which level, and what it can miss.  The thresholds that the checks
share, `LATE_S`, `LONG_S` and `REPORTED_S`, are in `problem.py`.  A check that "needs events" finds nothing unless
`coord_events_topic` is set.  Waiting times are wrong if the clocks of publishers, workers and the console differ.
"""
