"""A task for the shop's workers that ends in the way that its caller names."""

import os
import signal
import sys
import time

from celery.exceptions import Ignore, Reject

from tests.coord_celery.shop import app


@app.task(name="end", bind=True, acks_late=True, shared=False)
def end(self, how):
    match how:
        case "fail":
            raise ValueError(how)
        case "ignore":
            raise Ignore
        case "reject":
            raise Reject(requeue=False)
        case "retry" if not self.request.retries:
            raise self.retry(countdown=0)
        case "hang":
            time.sleep(3600)
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit":
            sys.exit(3)
