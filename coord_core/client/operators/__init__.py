"""Questions and commands for operators: `status`, `listing`; `oneshot` changes the cluster without a session."""
