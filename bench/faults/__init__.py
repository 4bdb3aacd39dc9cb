"""Celery with and without coord, while Redis or a worker fails: `python -m bench.faults`.

A *cell* of the table is one fault with one column's settings.  The journal and the installation are those of `bench.day`.

These modules run with the measured release:

- `plan`: the calls, and when they are sent.
- `app`: the tasks, and the publisher.

These run with this checkout:

- `cell`: the processes, the faults, and when a cell ends.
- `outcome`: evaluates a journal.
- `__main__`: the table.
"""
