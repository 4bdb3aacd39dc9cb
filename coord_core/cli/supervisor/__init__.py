"""Runs a user's command under a lease, for `coord lock`, `coord elect` and `coord group join`.

- `leased_command`: runs the command, and ends it in time.  `lease_times`: when it gets which signal.
- `child`: the command's process group.  `starting`: starts it as it would start without coord.
- `guard`: a separate process that ends the command even if `coord` itself is killed or paused.
- `program_guard`: the same for the processes that Python code starts.  The Airflow provider uses it.
- `command_processes`: finds and signals all processes of a command.  `process_table`: lists those of the machine.
- `background`: waits for the processes that a command leaves behind, or ends them.
- `hooks`: `--on-elected` and `--on-lost`.
"""
