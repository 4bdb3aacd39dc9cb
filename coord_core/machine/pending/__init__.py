"""Pending calls: the newest call of each key, until it starts (ADR 139).

- `keys`: a key with its calls, and the rules for replacing and starting them.
- `tables`: finds and counts the keys, and sorts their calls into outboxes.
- `pending`: the operations of publishers and workers, and the queries about keys.
- `outboxes`: the operations and queries of dispatchers.
"""
