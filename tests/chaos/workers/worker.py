"""The Python workers of the chaos test. ../README.md describes what every worker does.

With CHAOS_CONTROL the worker attaches to an agent, and with CHAOS_ASYNC it uses asyncio.
"""

import asyncio
import contextlib
import functools
import json
import os
import queue
import signal
import sys
import threading
import time

import grapevine

NAME = os.environ["CHAOS_WORKER"]
LEDGER = os.open(os.environ["CHAOS_LEDGER"], os.O_WRONLY | os.O_APPEND)
IS_ASYNC = "CHAOS_ASYNC" in os.environ
CANCEL_AFTER = 0.05
calls_under_way = set()
# Keeps a call from starting while the process exits.
exit_lock = threading.Lock()
operations = queue.SimpleQueue()


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError("this exception has no text")


THROWN = [
    lambda: ValueError("\0\n\ud800"),
    asyncio.CancelledError,
    SystemExit,
    KeyboardInterrupt,
    BaseException,
    Unprintable,
    StopIteration,
    lambda: grapevine.Error("chaos", "its details are not JSON", object()),
]


def record(event, id, data=None):
    line = f"{time.time():.3f} {NAME} {event} {id} {json.dumps(data or {})}\n"
    os.write(LEDGER, line.encode())


class Command:
    """A call to make. As a context manager, it records the start and the end of the call."""

    def __init__(self, line):
        self.verb, timeout, self.option, action, pool, plan = line.strip().split(" ", 5)
        self.id = plan.split()[0]
        data = {"plan": plan, **json.loads(os.environ["CHAOS_DATA"])}
        self.arguments = ({"chaos": action, "pool": pool}, data, int(timeout) / 1000)
        self.options = {
            "idempotent": {"idempotent": True},
            "shard": {"shard": self.id},
            "detached": {"detached": True},
            "prior": {"prior": True},
        }.get(self.option, {})
        self.report = {"canceled": True}

    def __enter__(self):
        with exit_lock:
            calls_under_way.add(self)
        record("issued", self.id)

    def __exit__(self, kind, error, trace):
        if isinstance(error, grapevine.Error):
            self.report = {"error": describe(error)}
        elif isinstance(error, Exception):
            self.report = {"error": {"code": "exception", "message": repr(error)}}
        record("ended", self.id, self.report)
        calls_under_way.remove(self)

    def run(self):
        with self:
            if self.verb == "tell-all":
                self.report = {"sent": node.tell_all(*self.arguments)}
            elif self.verb == "act-all":
                self.report = {"answers": [plain(one) for one in node.act_all(*self.arguments)]}
            elif self.option == "cancel":
                with node.act_soon(*self.arguments) as pending, contextlib.suppress(TimeoutError):
                    self.succeed(pending.result(CANCEL_AFTER))
            else:
                self.succeed(node.act(*self.arguments, **self.options))

    async def run_async(self):
        limit = CANCEL_AFTER if self.option == "cancel" else None
        with self, contextlib.suppress(asyncio.TimeoutError):
            if self.verb == "tell-all":
                self.report = {"sent": await node.tell_all_async(*self.arguments)}
            elif self.verb == "act-all":
                answers = await node.act_all_async(*self.arguments)
                self.report = {"answers": [plain(one) for one in answers]}
            else:
                call = node.act_async(*self.arguments, **self.options)
                self.succeed(await asyncio.wait_for(call, limit))

    def succeed(self, result):
        if isinstance(result, dict):
            result.pop("padding", None)
        self.report = {"result": result}


def describe(error):
    return {
        "code": error.code,
        "message": error.text,
        "not_run": error.not_run,
        "details": error.details,
    }


def plain(answer):
    outcome = {"error": describe(answer.error)} if answer.error else {"result": answer.result}
    return {"name": answer.name, **outcome}


class Plan:
    """What a handler does. As a context manager, it records the start and the end of the run."""

    def __init__(self, pattern, call):
        self.pattern = pattern
        self.call = call
        self.id, self.behavior, number, self.rest = call.message["plan"].split(" ", 3)
        self.number = int(number)

    def __enter__(self):
        record("started", self.id, {"left": self.call.timeout * 1000, "pattern": self.pattern})

    def __exit__(self, *error):
        record("finished", self.id)

    def refuse(self):
        record("refused", self.id)
        self.call.refuse("chaos", "refused", not_run=True)

    def delay(self):
        if self.behavior in ("fail-on", "hang-on") and self.rest != NAME:
            return 0.02
        sleeps = self.behavior in ("sleep", "late", "hang", "hang-on", "nest")
        return self.number / 1000 if sleeps else 0

    def result(self):
        result = {"id": self.id, "by": NAME, "pattern": self.pattern}
        if self.behavior == "fail" or (self.behavior == "fail-on" and self.rest == NAME):
            raise grapevine.Error("chaos", "failed")
        if self.behavior == "throw":
            raise THROWN[self.number % len(THROWN)]()
        if self.behavior in ("large", "oversized"):
            result["padding"] = "x" * self.number
        if self.behavior == "unencodable":
            result["bad"] = [object(), result, float("nan")][self.number % 3]
        if self.behavior == "exit":
            os._exit(3)
        return result


def handle(pattern, call):
    plan = Plan(pattern, call)
    if plan.behavior == "refuse":
        return plan.refuse()
    with plan:
        time.sleep(plan.delay())
        if plan.behavior == "nest":
            Command(plan.rest).run()
        return plan.result()


async def handle_async(pattern, call):
    plan = Plan(pattern, call)
    if plan.behavior == "refuse":
        return plan.refuse()
    with plan:
        await asyncio.sleep(plan.delay())
        if plan.behavior == "nest":
            await Command(plan.rest).run_async()
        return plan.result()


def run_quietly(command):
    with contextlib.suppress(grapevine.Error):
        command.run()


def follow(event, stream, convert):
    def read():
        for item in stream:
            record(event, "-", convert(item))

    threading.Thread(target=read, daemon=True).start()


def change_line(item):
    change, entry = item
    return {"change": change, **entry._asdict()}


def delivery_line(item):
    if isinstance(item, grapevine.Missed):
        return {"event": "missed", "count": item.count or 0}
    return {"event": "message", **item._asdict()}


def operate(loop):
    """Carries out the operations on shared keys and the topic, one after the other."""

    def perform(target, method, *arguments, **options):
        if IS_ASYNC:
            coroutine = getattr(target, f"{method}_async")(*arguments, **options)
            asyncio.run_coroutine_threadsafe(coroutine, loop).result()
        else:
            getattr(target, method)(*arguments, **options)

    while True:
        verb, id, key = operations.get().split()
        report = {}
        try:
            if verb == "set":
                perform(node.shared, "set", key, int(id), wait=True)
            elif verb == "delete":
                perform(node.shared, "delete", key, wait=True)
            elif verb == "publish":
                perform(node.topic("chaos"), "publish", int(id))
            else:
                report["entries"] = [entry._asdict() for entry in node.shared.list()]
        except grapevine.Error as error:
            report["error"] = describe(error)
        record("done", id, report)


def share(loop):
    record("following", "-")
    follow("changed", node.shared.watch(), change_line)
    follow("delivered", node.topic("chaos").subscribe(), delivery_line)
    node.wait_joined(None)
    record("subscribed", "-")
    threading.Thread(target=operate, args=[loop], daemon=True).start()


def read_commands(loop):
    for line in sys.stdin:
        if line.split()[0] in ("set", "delete", "list", "publish"):
            operations.put(line)
            continue
        command = Command(line)
        if IS_ASYNC:
            asyncio.run_coroutine_threadsafe(command.run_async(), loop)
        else:
            threading.Thread(target=run_quietly, args=[command]).start()
    os._exit(1)


async def main():
    loop = asyncio.get_running_loop()
    terminated = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, terminated.set)
    for pattern in sys.argv[1:]:
        node.serve(pattern, functools.partial(handle_async if IS_ASYNC else handle, pattern))
    threading.Thread(target=read_commands, args=[loop], daemon=True).start()
    await asyncio.to_thread(share, loop)
    record("ready", "-")

    await terminated.wait()
    await asyncio.sleep(1)
    try:
        await (node.leave_async() if IS_ASYNC else asyncio.to_thread(node.leave))
    except grapevine.Error as error:
        print(error, file=sys.stderr)
    while True:
        with exit_lock:
            if not calls_under_way:
                os._exit(0)
        await asyncio.sleep(0.02)


if "CHAOS_CONTROL" in os.environ:
    node = grapevine.attach(os.environ["CHAOS_CONTROL"])
else:
    settings = (pair.split("=") for pair in os.environ["CHAOS_SETTINGS"].split())
    node = grapevine.Node(**{name.replace(".", "_"): value for name, value in settings})
asyncio.run(main())
