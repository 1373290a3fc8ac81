"""The README's recipes for shutting down, as they are written."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
from conftest import LONG, ROOT

APPLICATION = """
import contextlib, grapevine, os, threading, time
node = grapevine.attach(timeout=30)
def finish_last(call):
    os.write(1, b"started\\n")
    while node.is_ready():
        time.sleep(0.01)
    return ["finished"]
def serve(**_):
    node.serve("cmd:last", finish_last)
"""
SCRIPT = """
def call():
    with contextlib.suppress(grapevine.Error):
        while True: node.act("cmd:quick")
def start_threads():
    node.serve("cmd:quick", lambda call: None)
    for _ in range(4): threading.Thread(target=call).start()
    serve()
RECIPE
"""
UVICORN = """
import fastapi
RECIPE
app = fastapi.FastAPI(lifespan=lifespan)
@contextlib.asynccontextmanager
async def serving(app):
    yield serve()
app.include_router(fastapi.APIRouter(lifespan=serving))
"""
CELERY = """
import celery, celery.signals, multiprocessing
app = celery.Celery(broker="memory://")
ready = multiprocessing.Event()
celery.signals.worker_ready.connect(lambda **_: ready.set(), weak=False)
@celery.signals.worker_process_init.connect
def start(**_):
    threading.Thread(target=lambda: ready.wait() and serve()).start()
RECIPE
"""
HOSTS = {
    "start_threads": (SCRIPT, "app"),
    "lifespan": (UVICORN, "uvicorn --port 0 app:app"),
    "worker_process_shutdown": (CELERY, "celery --quiet -A app worker --concurrency 1"),
}


@pytest.mark.parametrize("keyword", HOSTS)
def test_sigterm_lets_a_call_finish(agent, other, tmp_path, keyword):
    section = (ROOT / "bindings/python/README.md").read_text("utf-8").split("## Shutting down")[1]
    recipe = next(it for it in re.findall("```python(.*?)```", section, re.DOTALL) if keyword in it)
    source, command = HOSTS[keyword]
    (tmp_path / "app.py").write_text(APPLICATION + source.replace("RECIPE", recipe))
    variables = {**os.environ, "GRAPEVINE_CONTROL": agent.control}
    options = dict(cwd=tmp_path, env=variables, stdout=subprocess.PIPE, start_new_session=True)
    with subprocess.Popen([sys.executable, "-m", *command.split()], **options) as host:
        try:
            assert other.wait_for("cmd:last", 2 * LONG)
            pending = other.act_soon("cmd:last", timeout=LONG)
            assert b"started\n" in host.stdout
            host.terminate()
            assert pending.result() == ["finished"]
            host.wait(LONG)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(host.pid, signal.SIGKILL)
