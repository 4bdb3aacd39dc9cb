"""The checks of a namespace's tasks.  Each yields problems, and `problems.py` calls them all."""
