"""The console: a web application that shows a cluster and lets operators act, and an HTTP API for programs in any language.

It uses the cluster as any other client does, with the access token of each visitor.  So the cluster itself decides what a visitor
may see and do, and keeps all state: several consoles can run, and each can answer the next request.

- `app`: puts the parts together.  `serving`: runs it until SIGTERM.
- `certificate`: its certificate for HTTPS.
- `login`: the visitor's cookie.  `logouts`: the logins that have ended.
- `clients`: a client of the cluster for each access token.
- `pages`: the pages.  `plugins`: extensions by integrations, such as the pages about Celery's tasks.
- `search`, `search_names`, `search_filter`: the search.
- `payloads`: shows bytes exactly.
- `curves`, `history`: the charts and the events, from what the nodes remember.
- `aliases`: what pages show for names that have the arguments of a task.
- `menu`: the navigation.  `metrics`: the state of tasks, for Prometheus.
- `actions`: the form of an operator's action.  `proposals`: the core's actions.
- `submissions`: lets a form act once, and follows it to its end.  `receipts`: shows visitors what their actions have done.
- `api`: the HTTP API.

It needs the packages of the extra `console`.  `coord console` starts it.
"""
