"""The connection to a cluster.

Rule: this is the only check of Airflow's release.  All operators, sensors, triggers and decorators import the hook.  The provider's
description, its plugins and `policy` must not import it when they are loaded: Airflow loads them for DAGs without coord, too.
"""

import airflow

if tuple(map(int, airflow.__version__.split(".")[:2])) < (3, 4):
    raise ImportError(
        f"coord needs Airflow 3.4 or newer, and this is Airflow {airflow.__version__}: upgrade Airflow, or install coord 0.9.0"
    )
