"""The rules for shared keys and topics."""

import collections
import math
import time
from dataclasses import dataclass, field
from typing import Optional

from ledger import Line
from plan import WORKERS, Operation

# After this many seconds, a confirmed write must be in the view of every undisturbed worker.
SETTLE_SECONDS = 8
# The time that a message may take to arrive, in addition to the stalls.
TRANSIT_SECONDS = 2
# An operation that has failed or never ended may still take effect for this long.
LINGER_SECONDS = 30
# Writes are ordered by time, and closer ones than this count as concurrent.
CLOCK_SECONDS = 0.01
# An operation that fails with one of these codes has no effect.
REFUSALS = ("overloaded", "not_joined", "map_full", "stopped")


@dataclass
class Attempt:
    """An operation that a worker was told to carry out."""

    operation: Operation
    sent: float = field(default_factory=time.time)
    done: Optional[Line] = None

    def error(self):
        return self.done.data.get("error", {}) if self.done else {}

    def is_confirmed(self):
        return self.done is not None and not self.error()

    def is_refused(self):
        return self.error().get("code") in REFUSALS or self.error().get("not_run")

    def end(self):
        """Returns the latest time at which it can have taken effect."""
        return self.done.time if self.is_confirmed() else self.sent + LINGER_SECONDS

    def __str__(self):
        outcome = f"{self.done.time:.3f} {self.done.data}" if self.done else "never ended"
        return f"{self.sent:.3f} {self.operation.worker} {self.operation.command()}: {outcome}"


@dataclass
class Reader:
    """The watch and the subscription of one run of a worker."""

    worker: str
    started: float
    subscribed: float = math.inf
    # The id of the write that it sees, by key.
    view: dict = field(default_factory=dict)
    received: set = field(default_factory=set)
    # The latest message, by the worker that has published it and its member's name.
    latest: dict = field(default_factory=dict)
    # The number of messages that it was told it has missed, less those that it did miss.
    allowance: int = 0
    # When it was told that it has missed an unknown number.
    resumed: list = field(default_factory=list)


class Sharing:
    def __init__(self, ledger, report, allows_gaps):
        self.ledger = ledger
        self.report = report
        # Whether a running subscriber may miss messages, as long as it is told.
        self.allows_gaps = allows_gaps
        self.attempts = {}
        self.writes = collections.defaultdict(list)
        # The messages that have not been checked for gaps yet.
        self.messages = []
        self.readers = []
        # The latest reader of each worker.
        self.current = {}

    def open(self, operation):
        attempt = self.attempts[str(operation.id)] = Attempt(operation)
        if operation.verb == "publish":
            self.messages.append(attempt)
        elif operation.verb != "list":
            self.writes[operation.key].append(attempt)
        return attempt

    def read(self):
        """Applies the new lines of the ledger, and checks the rules about single lines."""
        self.ledger.read()
        for id, line in self.ledger.sharing_lines:
            reader = self.current.get(line.worker)
            if line.event == "done":
                self.on_done(self.attempts[id], line)
            elif line.event == "following":
                self.current[line.worker] = Reader(line.worker, line.time)
                self.readers.append(self.current[line.worker])
            elif line.event == "subscribed":
                reader.subscribed = line.time
            elif line.event == "changed":
                self.on_change(reader, line)
            elif line.data["event"] == "message":
                self.on_message(reader, line)
            elif line.data["count"] == 0:
                reader.resumed.append(line.time)
            else:
                reader.allowance += line.data["count"]
        self.ledger.sharing_lines.clear()

    def on_done(self, attempt, line):
        attempt.done = line
        verb = attempt.operation.verb
        if verb != "list":
            self.report.coverage["sharing outcomes"][attempt.error().get("code", verb)] += 1
            if attempt.is_confirmed():
                self.count("messages by" if verb == "publish" else "writes by", line.worker)
            else:
                self.check_error(attempt)

    def check_error(self, attempt):
        """During a graceful stop, the only error is a refusal by the worker that is stopping."""
        name = attempt.operation.worker
        period = (attempt.sent, attempt.done.time)
        if {outage.kind for outage in self.ledger.outages_of([name], *period)} != {"term"}:
            return
        if not attempt.is_refused() or not self.ledger.may_refuse(name, *period):
            self.report.fail("graceful-shutdown", name, "an operation has failed", [attempt])

    def on_change(self, reader, line):
        key = line.data["key"]
        previous = self.attempts.get(reader.view.pop(key, None))
        if line.data["change"] != "removed":
            reader.view[key] = str(line.data["value"])
        if previous and previous.is_confirmed() and self.is_older(reader.view, key, previous):
            problem = f"at {line.time:.3f}, its watch went back to {reader.view.get(key)}"
            self.report.fail("never-overtaken", reader.worker, problem, self.writes[key][-8:])

    def on_message(self, reader, line):
        id = str(line.data["value"])
        message = self.attempts[id]
        sender = (message.operation.worker, line.data["name"])
        self.count("messages to", reader.worker)

        def fail(rule, problem):
            self.report.fail(rule, reader.worker, f"at {line.time:.3f}, {problem}", [message])

        if id in reader.received:
            fail("message-once", "it got a message again")
        elif message.is_refused():
            fail("message-once", "it got a message that was refused")
        elif message.is_confirmed() and message.sent < reader.latest.get(sender, message).sent:
            fail("message-order", f"it got a message after {reader.latest[sender]}")
        elif self.due(message) < reader.started:
            fail("no-replay", f"it got a message from before its start at {reader.started:.3f}")
        reader.received.add(id)
        reader.latest[sender] = message

    def check_views(self):
        """Checks that the workers see every write that has had time to reach them."""
        now = time.time()
        self.read()
        settled = now - SETTLE_SECONDS - self.ledger.stalled(now - SETTLE_SECONDS, now)
        for name, reader in self.current.items():
            if not self.ledger.outages_of([name], settled, now):
                for violation in self.lost_writes(name, reader.view, settled):
                    self.report.fail(*violation)

    def check_flags(self, listings):
        """Checks that workers without an agent promptly list what their watches saw last."""
        for listing in listings:
            name = listing.operation.worker
            entries = listing.done.data["entries"] if listing.is_confirmed() else []
            view = {entry["key"]: str(entry["value"]) for entry in entries}
            if view != self.current[name].view or not self.was_prompt(listing):
                self.report.fail("flags-outlive", name, "its list is wrong or late", [listing])

    def check_is_reported(self, attempts, began):
        """Checks that requests fail at once after the timeout, and that subscribers know."""
        for attempt in attempts:
            name = attempt.operation.worker
            if attempt.error().get("code") != "no_agent" or not self.was_prompt(attempt):
                self.report.fail("waits-once", name, "it doesn't fail at once", [attempt])
            if not any(when > began for when in self.current[name].resumed):
                self.report.fail("waits-once", name, "its subscription has reported nothing")

    def was_prompt(self, attempt):
        end = attempt.done.time if attempt.done else time.time()
        return end - attempt.sent < 1 + self.ledger.stalled(attempt.sent, end)

    def violations_at_rest(self, listings):
        """Returns what is wrong once nothing is in progress, given a `list` by each worker."""
        self.read()
        violations = []
        views = {}
        for listing in listings:
            name = listing.operation.worker
            if not listing.is_confirmed():
                violations.append(("keys-agree", name, "it cannot list the keys", [listing]))
                continue
            entries = listing.done.data["entries"]
            views[name, "list"] = {entry["key"]: str(entry["value"]) for entry in entries}
            views[name, "watch"] = self.current[name].view
            violations += self.lost_writes(name, views[name, "list"], math.inf)
        for key in {key for view in views.values() for key in view}:
            values = collections.Counter(view.get(key) for view in views.values())
            usual = values.most_common(1)[0][0]
            for (name, source), view in views.items():
                if view.get(key) != usual:
                    problem = f"its {source} has {view.get(key)} for {key}, but most have {usual}"
                    violations.append(("keys-agree", name, problem, self.writes[key][-8:]))
        for reader in self.readers:
            gaps = self.gaps(reader)
            if len(gaps) > (reader.allowance if self.allows_gaps else 0):
                problem = f"it has missed {len(gaps)} messages, but was told of {reader.allowance}"
                violations.append(("gaps-are-reported", reader.worker, problem, gaps[:8]))
        return violations

    def close_epoch(self):
        """Forgets the messages, because the ledger keeps only the recent outages."""
        for reader in self.readers:
            reader.allowance = max(0, reader.allowance - len(self.gaps(reader)))
        self.readers = list(self.current.values())
        self.messages.clear()

    def lost_writes(self, name, view, settled):
        for key, writes in self.writes.items():
            confirmed = [w for w in writes if w.is_confirmed() and w.end() < settled]
            if confirmed and self.is_older(view, key, confirmed[-1]):
                problem = f"it has {view.get(key)} for {key}, despite {confirmed[-1].operation.id}"
                yield ("confirmed-write-stays", name, problem, writes[-8:])

    def is_older(self, view, key, write):
        """Returns whether only writes that ended before `write` began can explain the view."""
        if key in view:
            causes = [self.attempts[view[key]]]
        else:
            causes = [other for other in self.writes[key] if other.operation.verb == "delete"]
        return all(cause.end() + CLOCK_SECONDS < write.sent for cause in causes)

    def gaps(self, reader):
        """Returns the messages that a reader should have received, but has not."""
        return [
            message
            for message in self.messages
            if message.is_confirmed()
            and message.sent > reader.subscribed
            and str(message.operation.id) not in reader.received
            and not self.has_died_with_its_sender(message)
            and not self.was_cut_off(reader, message)
        ]

    def has_died_with_its_sender(self, message):
        worker = WORKERS[message.operation.worker]
        member = worker.agent or worker.name
        outages = self.ledger.outages_of([worker.name], message.sent, self.due(message))
        kills = [o for o in outages if o.unit == member and o.kind == "kill"]
        return any(message.sent < kill.start for kill in kills)

    def was_cut_off(self, reader, message):
        """Returns whether the reader has ended, or was told that its agent has."""
        for outage in self.ledger.outages_of([reader.worker], reader.started, self.due(message)):
            if outage.kind == "stop" or outage.start < reader.started:
                continue
            resumed = max((when for when in reader.resumed if when > outage.start), default=0)
            if outage.unit == reader.worker or message.sent < resumed:
                return True
        return False

    def due(self, message):
        """Returns the time by which a message should have arrived everywhere."""
        end = message.end() + TRANSIT_SECONDS
        return end + self.ledger.stalled(message.sent, end)

    def count(self, title, worker):
        self.report.coverage[title][WORKERS[worker].front_end] += 1
