"""The rules that every call has to obey, and the report."""

import collections
import json
import re

import routes
from plan import DRAIN_SECONDS, POOLS, WORKERS, patterns, workers_of

# Seconds that a process may wait for a core, in addition to the stalls that the driver has noticed.
SLACK = 0.75
# A message to all may wait in a queue for this long before it counts as dropped.
TELL_SECONDS = 20
# How long a graceful stop may outlast the calls that it has accepted.
STOP_SECONDS = 2
EXAMPLES = 2
NO_ANSWER = ("action_timeout", "connection_lost")
# What a caller gets while its own node is stopping or gone.
REFUSALS = ("stopped", "closed", "no output")
FAILING = ("fail", "refuse", "throw", "unencodable")
# The limit for results doesn't apply within a process.
MAY_FAIL = (*FAILING, "oversized", "fail-on")


class Report:
    def __init__(self, seed):
        self.seed = seed
        self.violations = collections.defaultdict(collections.Counter)
        self.coverage = collections.defaultdict(collections.Counter)

    def fail(self, rule, name, problem, evidence=()):
        front_end = WORKERS[name].front_end if name in WORKERS else name
        self.violations[rule][front_end] += 1
        if self.violations[rule][front_end] <= EXAMPLES:
            print(f"FAILED with seed {self.seed}: {rule} ({name}): {problem}")
            for line in evidence:
                print(f"    {line}"[:400])

    def print(self):
        for title, counts in [*sorted(self.coverage.items()), *sorted(self.violations.items())]:
            prefix = "VIOLATED " if title in self.violations else ""
            listed = ", ".join(f"{name} {count:.0f}" for name, count in sorted(counts.items()))
            print(f"{prefix}{title}: {listed}")


class Audit:
    """Checks one call after everything about it should have happened."""

    def __init__(self, account, ledger, report):
        self.account = account
        self.ledger = ledger
        self.report = report
        self.call = account.call
        self.pool = list(WORKERS) if self.call.action == "tax" else POOLS[self.call.pool]
        self.issued = account.first("issued")
        self.ended = account.first("ended")
        self.runs = account.all("started")
        self.outcome = self.ended.data if self.ended else {}
        self.error = self.outcome.get("error", {})
        self.deadline = account.deadline()
        self.start = account.parent.opened if account.parent else account.opened
        self.end = self.ended.time if self.ended else self.deadline
        self.slack = SLACK + ledger.stalled(self.start, max(self.end, self.deadline))

    def check(self):
        if not self.issued:
            if not self.account.parent and not self.hit([self.call.caller], "kill", "term"):
                self.fail("ends-once", self.call.caller, "the worker never made the call")
            return
        self.count()
        self.ends_once_and_in_time()
        self.runs_at_most_once()
        self.starts_in_time()
        self.tells_the_truth()
        self.data_is_only_data()
        self.runs_the_right_action()
        if self.call.verb == "act":
            self.answer_arrives()
            self.canary_succeeds()
            self.completes_or_is_refused()
        else:
            self.reaches_all()

    def ends_once_and_in_time(self):
        caller = self.call.caller
        ends = len(self.account.all("ended"))
        # An agent kills the commands whose callers have given up when it leaves.
        is_killed_command = caller == "shell" and self.account.parent and self.hit([caller], "term")
        if ends == 0 and (self.died(caller) or is_killed_command):
            return
        if ends != 1:
            self.fail("ends-once", caller, f"it ended {ends} times")
        elif self.end > max(self.deadline, self.issued.time) + self.slack and not self.is_delayed():
            rule = "nested-deadline" if self.account.inherits_deadline() else "ends-by-deadline"
            self.fail(rule, caller, f"it ended {self.end - self.deadline:.2f} s late")

    def runs_at_most_once(self):
        workers = [run.worker for run in self.runs]
        is_repeated = len(workers) > (1 if self.call.verb == "act" else len(set(workers)))
        if is_repeated and self.call.option != "idempotent":
            self.fail("at-most-once", workers[-1], f"it ran on {workers}")

    def starts_in_time(self):
        if self.call.verb == "tell-all" or self.is_delayed():
            return
        rule = "nested-deadline" if self.account.inherits_deadline() else "starts-by-deadline"
        for run in self.runs:
            # SIGSTOP can arrive between the check of the deadline and the handler's first line.
            stops = self.ledger.outages_of([run.worker], run.time, run.time)
            if any(o.kind == "stop" and self.start < o.start < self.deadline for o in stops):
                continue
            late = run.time - self.deadline
            if late > SLACK + self.ledger.stalled(self.start, run.time):
                self.fail(rule, run.worker, f"it started {late:.2f} s late")
            elif run.data.get("left", 0) / 1000 > self.deadline - self.issued.time + self.slack:
                self.fail(rule, self.call.caller, "the handler was given too much time")

    def tells_the_truth(self):
        workers = [run.worker for run in self.runs]
        if self.error.get("not_run") and workers:
            self.fail("not-run-is-true", self.call.caller, "it ran, but the error denies that")
        if self.error.get("code") in ("exception", "unreadable"):
            self.fail("ends-once", self.call.caller, "it ended without a proper error")
        answers = self.outcome.get("answers", [self.outcome])
        for result in (answer["result"] for answer in answers if "result" in answer):
            is_own = isinstance(result, dict) and result.get("id") == str(self.call.id)
            if not is_own or result.get("by") not in workers or self.call.behavior in FAILING:
                self.fail("result-is-true", self.provider(), "no run has produced this result")
            elif result.get("pattern") not in (run.data["pattern"] for run in self.runs):
                self.fail("result-is-true", self.provider(), "the result names another action")
        counted, answers = without_silent_members(workers, answers)
        denials = sum(1 for answer in answers if answer.get("error", {}).get("not_run"))
        if "answers" in self.outcome and self.is_steady() and len(counted) > len(answers) - denials:
            self.fail("not-run-is-true", self.call.caller, "more handlers ran than it reports")

    def data_is_only_data(self):
        if self.error.get("code") == "invalid_message":
            self.fail("data-is-data", self.call.caller, "its data was read as options")
        # Every worker serves the action that the data asks for.
        if any(run.worker not in self.pool for run in self.runs):
            self.fail("data-is-data", self.call.caller, "it ran outside its pool")

    def runs_the_right_action(self):
        caller = self.call.caller
        for run in self.runs:
            pattern = run.data["pattern"]
            allowed = self.allowed_patterns(run.time)
            if pattern not in allowed:
                self.fail("right-action", caller, f"it ran {pattern} instead of {allowed[-1]}")
            elif not self.may_call(run.worker, pattern):
                self.fail("right-action", run.worker, f"it ran {pattern} despite its pin")

    def allowed_patterns(self, end):
        """Returns the matching patterns, down to the first that a worker has offered throughout."""
        if self.call.action != "tax":
            return [f"chaos:{self.call.action},pool:{self.call.pool}"]
        matching = routes.matching(self.call.pool)
        if self.call.option == "prior":
            passed = self.account.parent.first("started").data["pattern"]
            matching = [pattern for pattern in matching if pattern != passed]
        steady = [name for name in WORKERS if not self.ledger.outages_of([name], self.start, end)]
        for index, pattern in enumerate(matching):
            if any(self.may_call(name, pattern) for name in steady):
                return matching[: index + 1]
        return matching

    def may_call(self, worker, pattern):
        is_local = WORKERS[worker].member == WORKERS[self.call.caller].member
        # The private pattern is recorded, so it takes its member's shards too.
        return pattern in patterns(worker) and (is_local or pattern != routes.PRIVATE)

    def answer_arrives(self):
        """What a handler returns or throws in time reaches the caller, even during a shutdown."""
        if not self.ended or "canceled" in self.outcome or self.account.is_probe:
            return
        if self.is_caller_gone() or self.is_delayed() or self.hit(self.pool, "kill", "stop"):
            return
        code = self.error.get("code")
        finished = self.account.first("finished")
        is_in_time = finished and finished.time + self.slack < self.deadline
        rule = "graceful-shutdown" if self.hit(self.pool, "term") else "answer-arrives"
        if self.call.behavior == "nest":
            # The handler passes on the error of its own call, whatever that is.
            inner = self.account.nested.first("ended")
            if inner and "error" in inner.data:
                return
        if code == "connection_lost" and self.end + self.slack < self.deadline:
            self.fail(rule, self.provider(), "the connection was lost, but nobody was killed")
        elif is_in_time and code and (code in NO_ANSWER or self.call.behavior not in MAY_FAIL):
            self.fail(rule, self.provider(), f"the handler answered, but the caller got {code}")

    def canary_succeeds(self):
        is_canary = self.call.action in ("canary", "tax") and not self.account.is_probe
        if not is_canary or not self.error or self.is_caller_gone():
            return
        if all(map(self.has_left, self.pool)):
            return
        can_fail_over = len(self.pool) > 1 and self.call.option == "idempotent"
        excuses = ["stop"] if can_fail_over else ["stop", "kill"]
        if not self.hit(self.pool, *excuses) and not self.is_delayed():
            rule = "graceful-shutdown" if self.hit(self.pool, "term") else "canary-succeeds"
            self.fail(rule, self.provider(), f"a well-behaved call got {self.error['code']}")

    def completes_or_is_refused(self):
        """A stop on either side doesn't cut off a call, and attached callers don't notice it."""
        caller = self.call.caller
        if not self.call.is_filler or not self.ended or "result" in self.outcome:
            return
        if self.hit([caller, *self.pool], "kill", "stop"):
            return
        code = self.error.get("code", "no output")
        # Seneca's errors don't say whether the call has run, nor does the CLI without an agent.
        cannot_tell = caller == "seneca" or not self.error
        if self.runs or not (self.error.get("not_run") or cannot_tell):
            self.fail("graceful-shutdown", caller, f"it got {code}, which is not a refusal")
        elif len(self.pool) > 1 and not self.ledger.may_refuse(caller, self.start, self.end):
            self.fail("graceful-shutdown", caller, f"it got {code}, but wasn't stopping")
        elif len(self.pool) > 1 and code not in REFUSALS:
            self.fail("graceful-shutdown", caller, f"it got {code}, although there was a provider")

    def reaches_all(self):
        if not self.ended or self.is_caller_gone() or self.is_delayed():
            return
        finished = {line.worker for line in self.account.all("finished")}
        # A handler that is killed takes the messages that it has accepted with it.
        killed = {name for name in self.pool if self.died(name, self.end + TELL_SECONDS)}
        if len(finished | killed) < sent(self.outcome):
            problem = f"{sent(self.outcome)} count as sent, but {len(finished)} ran"
            for name in set(self.pool) - finished - killed:
                self.fail("sent-means-run", name, problem)

        # An overloaded handler may be missed, as long as the caller is told.
        answers = self.outcome.get("answers", [])
        failures = (self.error.get("details") or {}).get("failed", [])
        errors = [self.error, *(entry.get("error", {}) for entry in answers + failures)]
        if any(error.get("code") in ("overloaded", "action_timeout") for error in errors):
            return
        started = {run.worker for run in self.runs}
        for name in set(self.pool) - started - killed:
            if not self.hit([name], "kill", "stop", "term"):
                self.fail("reaches-all", name, "a steady handler was left out")
        counted, answers = without_silent_members(self.pool, answers)
        reported = len(answers) or sent(self.outcome)
        if self.is_steady() and reported != len(counted):
            problem = f"it reports {reported} of {len(counted)} handlers"
            self.fail("reaches-all", self.call.caller, problem)

    def count(self):
        coverage = self.report.coverage
        coverage["calls by"][WORKERS[self.call.caller].front_end] += 1
        for run in self.runs:
            coverage["runs in"][WORKERS[run.worker].front_end] += 1
            if self.call.action == "tax":
                coverage["patterns"][run.data["pattern"]] += 1
        if self.runs or self.account.first("refused"):
            for kind in {self.call.behavior, self.call.verb, self.call.option} - {"act", "plain"}:
                coverage["mischief"][kind] += 1
        outcome = self.error.get("code") or next(iter(self.outcome.keys() - {"ok"}), "killed")
        coverage["outcomes"][outcome] += 1

    def hit(self, workers, *kinds):
        return any(o.kind in kinds for o in self.ledger.outages_of(workers, self.start, self.end))

    def died(self, worker, end=None):
        outages = self.ledger.outages_of([worker], self.start, end or self.end + self.slack)
        return any(outage.kind == "kill" for outage in outages)

    def is_steady(self):
        return not self.hit(self.pool, "kill", "stop", "term")

    def is_caller_gone(self):
        # The handlers of a worker that is leaving can still make calls.
        caller = self.call.caller
        return self.hit([caller], "kill") or (self.has_left(caller) and not self.account.parent)

    def has_left(self, worker):
        return any(
            o.kind == "term" and self.end > o.start + (DRAIN_SECONDS if o.unit == worker else 0)
            for o in self.ledger.outages_of([worker], self.start, self.end)
        )

    def is_delayed(self):
        """Returns whether SIGSTOP has held up the caller, whose clock starts only afterwards."""
        parent = self.account.parent
        return self.hit([self.call.caller, *([parent.call.caller] if parent else [])], "stop")

    def provider(self):
        return self.runs[-1].worker if self.runs else self.call.pool

    def fail(self, rule, name, problem):
        evidence = [f"{self.call.caller} was told: {self.call.command()}"]
        for line in self.account.lines:
            after = line.time - self.start
            evidence.append(f"{after:+.3f} {line.worker} {line.event} {json.dumps(line.data)}")
        for o in self.ledger.outages_of(WORKERS, self.start, self.end + self.slack):
            evidence.append(f"{o.start - self.start:+.3f} {o.kind} {o.unit}")
        self.report.fail(rule, name, f"call {self.call.id}: {problem}", evidence)


def sent(outcome):
    """Returns the number of handlers that have accepted a message, according to its sender."""
    details = outcome.get("error", {}).get("details") or {}
    return outcome.get("sent") or details.get("sent", 0)


def without_silent_members(workers: list[str], answers: list[dict]) -> tuple[list[str], list[dict]]:
    """Leaves out the members that haven't answered a call to all, because one error may stand for
    all of their workers. A member that says of any worker that it didn't run is still counted."""
    silent = set()
    denying = set()
    for answer in answers:
        error = answer.get("error", {})
        if error.get("not_run"):
            denying.add(member_of(answer))
        elif error.get("code") in NO_ANSWER:
            silent.add(member_of(answer))
    silent -= denying
    counted = [name for name in workers if WORKERS[name].member not in silent]
    return counted, [answer for answer in answers if member_of(answer) not in silent]


def member_of(answer: dict) -> str:
    """Returns the unit that an answer comes from. Its member's name also counts its starts."""
    return re.sub(r"-\d+$", "", answer.get("name", ""))


def is_due(account, now):
    """Returns whether it is time to check a call. Late starts and second ends need time to show."""
    ended = account.first("ended")
    finished = len(account.all("finished"))
    if account.call.verb == "tell-all" and finished < len(POOLS[account.call.pool]):
        return now > account.opened + TELL_SECONDS
    return now > account.opened + 9 and (ended is not None or now > account.deadline() + 6)


def check_stop(unit, began, ended, spreading, ledger, report):
    """A stop ends soon after the planned calls, however many fillers are offered meanwhile."""
    workers = workers_of(unit)
    ends = [began]
    for account in ledger.accounts.values():
        if account.call.is_filler:
            continue
        lines = {line.event: line.time for line in account.lines if line.worker in workers}
        if "started" in lines:
            ends.append(lines.get("finished", account.deadline()))
        if "ended" in lines and not account.first("ended").data.get("error", {}).get("not_run"):
            ends.append(lines["ended"])
    idle_since = max(ends)
    if ended - idle_since > STOP_SECONDS + spreading + SLACK + ledger.stalled(idle_since, ended):
        problem = f"it took {ended - began:.2f} s, but its calls only {idle_since - began:.2f} s"
        report.fail("stops-in-time", unit, problem)
    slowest = report.coverage["slowest stop in ms"]
    slowest[unit] = max(slowest[unit], (ended - began) * 1000)


def check_ejection(accounts, report):
    """Once the caller has had time to notice, a broken worker gets less than its share."""
    call = accounts[0].call
    second_half = accounts[len(accounts) // 2 :]
    runs = [run.worker for account in second_half for run in account.all("started")]
    # The workers behind an agent are one provider, unless they are all that there is.
    members = {WORKERS[name].member for name in POOLS[call.pool]}
    share = len(runs) / (len(members) if len(members) > 1 else len(POOLS[call.pool]))
    count = runs.count(call.victim)
    if count > share / 2:
        problem = f"with {call.behavior}, it still got {count} of {call.caller}'s last {len(runs)}"
        report.fail("outlier-ejection", call.victim, problem)
