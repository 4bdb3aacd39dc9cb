"""What lets nodes and clients of two releases work together.

- `introduced`: the machine version that has introduced each record and field.
- `versions`: finds the machine version that a record needs.
- `optional_fields`: the fields that are left out for an older cluster.
- `upgrade_errors`: the errors for records that the cluster does not support yet.
"""
