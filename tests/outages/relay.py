"""Stands between a client and its agent, so that a fault can strike at exactly one request."""

import asyncio
import contextlib
import json
import re
import socket
import time
from dataclasses import dataclass

# The requests that a script can make, and where each one carries its name.
NAME_OF = {
    "act": lambda request: request.get("data", {}).get("name") or request["message"]["name"],
    "publish": lambda request: request["value"],
    "shared_set": lambda request: request["key"].removeprefix("keys/"),
    "shared_delete": lambda request: request["key"].removeprefix("keys/"),
    "retire": lambda request: re.search(r"name\W+(\w+)", str(request["pattern"]))[1],
    "shared_watch": lambda request: "watch",
    "subscribe": lambda request: "subscribe",
}


def now_ms():
    return time.time() * 1000


@dataclass
class Sent:
    """A request that a client has sent."""

    name: str
    fields: dict
    at_ms: float
    is_settled: bool = False


class Relay:
    """Passes lines on unchanged, and only listens while the agent does."""

    def __init__(self, path, agent_path):
        self.path = path
        self.sent = []
        # Gets the name of the script's next request, and a function that passes the request on.
        self.trap = None
        self.drops_replies = False
        self._agent_path = agent_path
        self._server = None

    async def open(self):
        self.drops_replies = False
        self._server = await asyncio.start_unix_server(self._connect, self.path)

    def close(self):
        if self._server:
            self._server.close()

    async def _connect(self, from_client, to_client):
        with contextlib.closing(to_client), contextlib.suppress(OSError, asyncio.CancelledError):
            # A stream would discard what it has yet to read as soon as a write fails.
            agent = await connect(self._agent_path)
            unanswered = {}
            requests = asyncio.create_task(self._pass_requests(from_client, agent, unanswered))
            # The event loop prints an exception that a callback raises.
            requests.add_done_callback(lambda task: task.cancelled() or task.result())
            try:
                await self._pass_replies(agent, to_client, unanswered)
            finally:
                requests.cancel()
                agent.close()
                for sent in unanswered.values():
                    sent.is_settled = True

    async def _pass_requests(self, from_client, agent, unanswered):
        with contextlib.suppress(OSError):
            async for line in from_client:
                request = json.loads(line)
                if request["do"] in NAME_OF:
                    sent = Sent(NAME_OF[request["do"]](request), request, now_ms())
                    unanswered[request.get("id")] = sent
                    self.sent.append(sent)
                    if trap := self.trap:
                        self.trap = None
                        await asyncio.shield(trap(sent.name, lambda line=line: agent.sendall(line)))
                        continue
                agent.sendall(line)
        with contextlib.suppress(OSError):
            agent.shutdown(socket.SHUT_WR)

    async def _pass_replies(self, agent, to_client, unanswered):
        rest = b""
        while chunk := await asyncio.get_running_loop().sock_recv(agent, 1 << 16):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                reply = json.loads(line)
                if "event" not in reply and reply.get("id") in unanswered:
                    unanswered.pop(reply.get("id")).is_settled = True
                if not self.drops_replies and not to_client.is_closing():
                    to_client.write(line + b"\n")


async def connect(path):
    connection = socket.socket(socket.AF_UNIX)
    connection.setblocking(False)
    await asyncio.get_running_loop().sock_connect(connection, path)
    return connection
