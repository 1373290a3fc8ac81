"""Adds pages to the example that start commands, and that record each time they run."""

import os
import subprocess
import time

from web import app


@app.post("/orders/<number>")
def order(number):
    time.sleep(0.02)
    with open(os.environ["ORDERS"], "a") as orders:
        print(number, file=orders)
    return {}


@app.post("/command")
def command():
    # Without gevent, only `preexec_fn` makes Python run its fork hooks for a command.
    subprocess.run(["true"], check=True, preexec_fn=os.getpid)
    return {}
