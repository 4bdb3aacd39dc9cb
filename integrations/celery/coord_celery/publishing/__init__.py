"""Publishes singleton tasks, and reserves their keys until they run.

- `publish`: one call.  `many`: many calls that share commits.
- `reservation`: the value in the cluster.  `read_first`: how a duplicate finds it without a write.
- `sent_again`: tasks whose message may be lost.  `unsent`: calls that have failed.  `replies`: results with `rpc://`.
- `debounce`: calls that share a run.  `windows`: their value in the cluster.
- `ended`: asks the result backend, without hanging.  `status`: finds the task of a key, without publishing.
"""
