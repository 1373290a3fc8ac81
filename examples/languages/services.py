#!/usr/bin/env python3
"""Announces a service to the cluster and prints every member's services as they change.

    ./services.py web 10.0.0.7:80 --bind 127.0.0.1:9000
    ./services.py mail 10.0.0.8:25 --bind 127.0.0.1:9001 --seed 127.0.0.1:9000

Extra arguments are passed to `grapevine agent`. The script leaves the cluster on Ctrl-C or SIGTERM.
If the CLI isn't on your PATH, set GRAPEVINE to its location.
"""
import contextlib, itertools, json, os, signal, subprocess, sys, threading
from concurrent.futures import Future


class Agent:
    """A cluster member that runs `grapevine agent --stdio` as a child process."""

    def __init__(self, options, on_event):
        program = os.environ.get("GRAPEVINE") or "grapevine"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8", "bufsize": 1}
        try:
            self._process = subprocess.Popen([program, "agent", "--stdio", *options], **pipes)
        except OSError as error:
            hint = "install it, or set GRAPEVINE to its path"
            sys.exit(f"cannot run {program}: {error.strerror}; {hint}")
        self._ids, self._replies = itertools.count(1), {}
        self.ended = threading.Event()
        self._reader = threading.Thread(target=self._read, args=[on_event], daemon=True)
        self._reader.start()

    def request(self, do, **fields):
        """Sends a request, and waits for the reply.

        `on_event` must not call this, because it runs on the thread that reads replies.
        """
        number, reply = next(self._ids), Future()
        self._replies[number] = reply
        self._process.stdin.write(json.dumps({"id": number, "do": do, **fields}) + "\n")
        return reply.result()

    def leave(self):
        """Closes the agent's input, which makes it leave the cluster and exit.

        Returns its exit status.
        """
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        self._reader.join()
        return self._process.returncode

    def _read(self, on_event):
        for line in self._process.stdout:
            message = json.loads(line)
            if "event" in message:
                on_event(message)
            elif "error" in message:
                self._replies.pop(message["id"]).set_exception(RuntimeError(message["error"]["message"]))
            else:
                self._replies.pop(message["id"]).set_result(message)
        self._process.wait()
        for reply in list(self._replies.values()):
            reply.set_exception(BrokenPipeError("the agent has exited"))
        self.ended.set()


def print_event(event):
    if event["event"] == "started":
        print(event["peer"], "is up", flush=True)
    elif event.get("change") == "removed":
        print(event["peer"], "no longer has", event["key"], flush=True)
    elif event["event"] == "change":
        print(event["peer"], "has", event["key"], "at", event["value"], flush=True)


def interrupt(number, _):
    """The first Ctrl-C or SIGTERM leaves gracefully, and a second one exits immediately."""
    signal.signal(number, signal.SIG_DFL)
    raise KeyboardInterrupt


def main():
    if len(sys.argv) < 3:
        sys.exit(f"usage: {sys.argv[0]} NAME ADDRESS [AGENT_OPTION]...")
    name, address, *options = sys.argv[1:]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupt)
    try:
        agent = Agent(options, print_event)
        try:
            agent.request("set", key=f"service/{name}", value=address)
            agent.request("watch", prefix="service/")
            agent.ended.wait()
        finally:
            status = agent.leave()
    except KeyboardInterrupt:
        return
    except (OSError, RuntimeError) as error:
        sys.exit(f"cannot register {name}: {error}")
    if status:
        sys.exit(f"the agent exited with status {status}")


if __name__ == "__main__":
    main()
