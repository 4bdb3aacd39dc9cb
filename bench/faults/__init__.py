"""Celery with and without coord, while the broker, a worker or coord fails: `python -m bench.faults`.

A *cell* of a table is one fault, with plain Celery or with coord's defaults.
The journal and the installation are those of `bench.day`.

These modules run with the measured release:

- `plan`: the calls, and when they are sent.
- `app`: the tasks, the schedule and the publisher.

These run with this checkout:

- `broker`: the faults, and what a cell needs from its broker.
- `redis_broker`, `rabbitmq_broker`: the servers of each table, and their faults.
- `gateway`: one address in front of Redis.
- `cell`: the other processes, the faults of workers and of coord, and when a cell ends.
- `outcome`: evaluates a journal.
- `__main__`: the tables.
"""
