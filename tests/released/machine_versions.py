"""The versions of the state machine that are released."""

#: The hash of each released version's records in `protocol.upgrades.introduced`.  Running clusters rely on them, so they must not
#: change.
RELEASED = {
    1: "0838ba6c344303c3",
    2: "63cdb2a8a96605dc",
    3: "5fe8070c1a576953",
    4: "cdeb4a74bdde2ee1",
    5: "f0a877a4b14e1c88",
    6: "5c7e5cd679393f91",
}
