"""What `replace`, `debounce` and duplicates cost, to compare releases: `python -m bench.pending`.

- `__main__`: installs each release, starts its servers, and prints the table.
- `app`: the Celery app.  It counts the messages that its worker receives, and the reads of each process.
- `rounds`: one round of measurements.  It runs in the release's own environment.
"""
