"""Helpers that the tests of several folders share.  A helper for one folder is in that folder, and no file imports a test file.

- `waiting`: `until` and `until_async`.  `tiers`: which tests run when.  `programs`: finds servers and tools, or skips.
- `dev_cluster`: a cluster that `coord dev` runs; the fixture `cluster` is one.  `idle_dev`: the same with fewer heartbeats.
- `servers`: nodes in the test's own process.  `access_cluster`, `copied_cluster`, `recipe_node`: such nodes for special cases.
- `fake_cluster`, `fake_clocks`: a fake cluster and fake clocks for tests of the client.
- `cluster/`: nodes as processes, on a network that can fail.  `databases/`: PostgreSQL, MariaDB, etcd and Redis.
- `redis_servers`: Redis as a broker that restarts, freezes or is full, also behind Sentinel.
- `authority`: certificates.  `audit_log`: its records.  `small_disk`: a disk to fill.  `typos`: mistyped names.
- `stalls`: runs tests with random pauses, to find those that depend on the speed of the machine.
"""
