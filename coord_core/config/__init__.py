"""The configuration of a node: its settings, their units, and how they are checked.

Rules: all errors are reported at once, and each message says what to change.  `load_config` reads the settings once, at the start:
flags override the environment, and the environment overrides the file.  The result, `ServerConfig`, is immutable, and no other code
reads the environment or the file.

- `model`: the settings, with units and defaults.
- `validation`: checks the settings, also against each other.
- `access`: reads the access file, which has a role for each token.
- `files`: checks the files that they name; `pem`: loads certificates and keys, and explains what is wrong with them.
- `certificates`: checks whether others will accept the node's certificate.
- `secret`: the text of a cluster's secret; `derived`: the authority and the tokens that follow from it.
- `issuing`: makes certificates.
- `own_address`: finds the node's name and addresses, if all nodes have the same settings.
- `text_files`: reads text files in UTF-8, and the tokens in them.
- `load`: reads the settings from flags, environment and file.
- `values`: parses a single value.
"""

from coord_core.config.certificates import authority_warning, certificate_error, strict_verification_error
from coord_core.config.files import access_warnings, file_errors, secret_warnings
from coord_core.config.load import HIDDEN, OPTIONS, load_config, load_with_origins, read_settings
from coord_core.config.model import LimitsConfig, RaftTimes, ServerConfig, SnapshotsConfig, StorageConfig, TlsConfig
from coord_core.config.validation import LOST_FOUNDER, NAME
from coord_core.config.values import format_address, parse_address, parse_duration_ms
from coord_core.protocol.members import START_EMPTY

__all__ = [
    "LOST_FOUNDER",
    "NAME",
    "LimitsConfig",
    "OPTIONS",
    "RaftTimes",
    "HIDDEN",
    "ServerConfig",
    "START_EMPTY",
    "SnapshotsConfig",
    "StorageConfig",
    "TlsConfig",
    "access_warnings",
    "authority_warning",
    "certificate_error",
    "file_errors",
    "format_address",
    "load_config",
    "load_with_origins",
    "parse_address",
    "parse_duration_ms",
    "read_settings",
    "secret_warnings",
    "strict_verification_error",
]
