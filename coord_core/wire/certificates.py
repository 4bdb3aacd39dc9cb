"""Explains why a certificate is refused, and what to do."""

import ssl

# OpenSSL's codes (X509_V_ERR_... in x509_vfy.h) of the errors with a known solution.
_UNKNOWN_CA_ERRORS = frozenset({2, 7, 18, 19, 20, 21, 30})
_NOT_YET_VALID = 9
_EXPIRED = 10
_INVALID_PURPOSE = 26
_HOSTNAME_MISMATCH = 62
_IP_ADDRESS_MISMATCH = 64
#: Errors that OpenSSL reports only with X509_V_FLAG_X509_STRICT, which `ssl.create_default_context` sets.
_STRICT_MODE_ERRORS = frozenset(range(80, 95))


def has_other_authority(error: ssl.SSLCertVerificationError) -> bool:
    return error.verify_code in _UNKNOWN_CA_ERRORS


def explain_verify_error(error: ssl.SSLCertVerificationError, authority: str) -> str:
    """Return the reason and the solution.  `authority`: the solution if this side does not know the certificate's authority."""
    reason = error.verify_message.rstrip(".")
    if has_other_authority(error):
        return f"{reason}; {authority}"
    clocks = "compare the clocks of the machines"
    if error.verify_code == _NOT_YET_VALID:
        return f"{reason}; {clocks}"
    if error.verify_code == _EXPIRED:
        renew = "make a new certificate for that node with `coord tls node NAME --renew`, and install it there"
        return f"{reason}; {clocks}; if they agree, {renew}"
    if error.verify_code == _INVALID_PURPOSE:
        return f"{reason}; a node's certificate must be for TLS servers and for TLS clients (extendedKeyUsage)"
    if error.verify_code in (_HOSTNAME_MISMATCH, _IP_ADDRESS_MISMATCH):
        kind = ", as an IP address and not as a DNS name" if error.verify_code == _IP_ADDRESS_MISMATCH else ""
        return f"{reason}; the certificate must name the host or address that is used to connect to that node{kind}"
    if error.verify_code in _STRICT_MODE_ERRORS:
        advice = "make new ones, also for the authority; those of `coord tls` follow it"
        return f"{reason}; Python requires certificates that follow RFC 5280: {advice}"
    return reason
