"""The `coord` command.

- `main`: the list of commands, the global options, and how errors are printed.
- `commands/`: the commands.  `subscribe` is a part of `coord topic`.
- `supervisor/`: runs a user's command under a lease.  `processes`: children and signals.
- `settings`, `target`, `client`: from the global options to a connection.  `output`, `lists`, `logs`, `exits`: what commands print.
- `durations`, `names`, `places`, `command_argument`: types of arguments and options.
- `own_node`: finds the settings and the secret of this machine's node.  `systemd_unit`: the unit that `install` writes.
- `access_file`, `authority`, `files`: change files of access tokens and certificates.  `new_token`: makes an access token.
- `dev_nodes`, `audit_topic`, `airflow_health`: parts of `coord dev`, `coord server` and `coord airflow-agent`.

To add a command, name it in `NOUNS` in `main`, and write a module in `commands` and a function with this name.

To add an option, write `@click.option` and the argument of the function.  What it prints goes into the dictionary of a row, which
is the JSON, and into `columns`, if the table shows it.  If the client cannot do it yet, see "Add an operation, a field or a value"
in docs/extending.md.  Its help is the reference; docs/guide/command-line.md has examples.  The tests are in `tests/cli`.

`--limit` counts the rows that the cluster sends (`lists.print_pages`).  If a command filters them afterwards, it prints fewer.  To
let the cluster filter `coord locks ls`, add a field to the query `LockList`.

`coord --help` must be fast, so a command imports rich, asyncio and other packages only in the functions that need them.
"""
