"""An ordinary day of a healthy Celery application, set up as in production: `python -m bench.day`.

These modules run with the measured release, and use only what the last release has:

- `app`: the tasks.
- `plan`: which calls the day has, and when.
- `publisher`: sends these calls.
- `journal`: the file in which all processes record what happens.

These run with this checkout:

- `release`: installs a wheel or a checkout into an environment of its own.
- `supervisor`: starts and ends processes in that environment.
- `deployment`: the processes, the rolling deploy and the kills.
- `headlines`: reads the console's first page.
- `usage`: samples memory, open files and data directories in a long run.
- `evaluation`: finds faults and waits in a journal.
- `report`: the table.
- `__main__`: the steps of a day.
"""
