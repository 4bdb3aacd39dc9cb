"""Where consoles record the logins that have ended (ADR 165).

Each name of an access token has one small value among the cluster's own paths.  Only tokens of that name may use it, and the role
`read` is enough to write it.
"""

from coord_core.access import CLUSTER_TOKEN, LISTED_PROGRAM_TOKEN, OWN_PATHS, Role

#: Maximum size of such a value.
LOGOUTS_BYTES_MAX = 8 * 1024


def logouts_path(token_name: str, role: Role) -> str:
    is_for_programs = token_name == CLUSTER_TOKEN and role < Role.ADMIN
    return f"{OWN_PATHS}/logouts/{LISTED_PROGRAM_TOKEN if is_for_programs else token_name}"
