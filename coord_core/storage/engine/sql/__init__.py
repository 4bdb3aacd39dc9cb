"""`SharedStorage` in PostgreSQL, MySQL or MariaDB.

- `storage`: who owns the storage, and the calls of the owner.
- `tables` defines the tables, `schema` creates and migrates them.
- `fence` says what each write checks, `writer` has the owner's transactions, `reader` reads the tables.
- `database` has the connections and their settings, `retrying` repeats and explains what fails.
- `options` reads the URL, `settings` checks what a connection cannot set.
"""
