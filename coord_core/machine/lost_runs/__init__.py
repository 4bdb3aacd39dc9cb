"""The wills of running jobs, and the records that they leave if their session ends (`coord_core.protocol.lost_runs`).

- `runs`: takes a run from its grant to its end or its loss.
- `reports`: the operations and queries about lost runs.
- `tables`: the data, its indexes and its bounds.
"""
