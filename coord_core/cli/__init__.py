"""The `coord` command, with one file per command.

- `main`: the list of commands, the global options, and how errors are printed.
- `server`, `config`, `dev`, `status`, `lock`, ...: the commands.  `dev_nodes` has the nodes of `coord dev`.
- `own_node`: finds the settings and the secret of this machine's node.  `systemd_unit`: the unit that `install` writes.
- `settings`, `output`, `lists`, `exits`: shared by the commands.  `durations`, `names`, `places`: types of arguments and options.
- `leased_command`, `lease_times`, `child`, `guard`, `processes`: run a command under a lease, for `coord lock` and others.
  `starting` starts it as it would start without coord, and `background` ends the processes that it leaves.

To add a command, name it in `NOUNS` in `main`, and write a module and a function with this name.

To add an option, write `@click.option` and the argument of the function.  What it prints goes into the dictionary of a row, which
is the JSON, and into `columns`, if the table shows it.  If the client cannot do it yet, see "Add an operation, a field or a value"
in docs/extending.md.  Its help is the reference; docs/guide/command-line.md has examples.  The tests are in `tests/cli`.

`--limit` counts the rows that the cluster sends (`lists.print_pages`).  If a command filters them afterwards, it prints fewer.  To
let the cluster filter `coord locks ls`, add a field to the query `LockList`.

`coord --help` must be fast, so a command imports rich, asyncio and other packages only in the functions that need them.
"""
