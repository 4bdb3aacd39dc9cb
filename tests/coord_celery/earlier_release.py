"""The environment for processes of the previous release, or of this one."""

import os
import sys
from pathlib import Path

APP = str(Path(__file__).with_name("deployed.py"))


def environment_of(shop, release):
    path = [release, release / "integrations/celery", Path(APP).parent, *filter(None, sys.path)]
    return {**shop.environment, "PYTHONPATH": os.pathsep.join(map(str, path)), "PYTHONSAFEPATH": "1"}
