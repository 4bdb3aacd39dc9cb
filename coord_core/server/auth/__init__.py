"""Access tokens, certificates and the audit log.

- `credentials`: a node's access tokens and certificates.  `credential_reloader` reads changed files.
- `token_watch`: closes connections whose access tokens have ended, and lists those in use.
- `tls_contexts`: makes the TLS contexts.
- `wrong_tokens`: delays responses to addresses that repeatedly send wrong access tokens.
- `audit`: the audit log.
"""
