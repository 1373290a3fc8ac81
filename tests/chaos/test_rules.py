"""Checks how the rules count the answers to a call to all."""

import contextlib
import io
import pathlib
import tempfile
import time
import unittest

from ledger import Ledger, Line
from plan import POOLS, WORKERS, Call
from rules import NO_ANSWER, Audit, Report

PATTERN = "chaos:all,pool:west"
NOT_RUN = {"code": "unreachable", "not_run": True}


def violations(errors):
    """Returns the rules that a call breaks if every worker in the west has run it. `errors` has
    what some members give instead of their workers' results."""
    call = Call("rust", "all", "west", verb="act-all")
    answers = []
    for name in POOLS["west"]:
        member = WORKERS[name].member
        if member not in errors:
            result = {"id": str(call.id), "by": name, "pattern": PATTERN}
            answers.append({"name": f"{member}-1", "result": result})
    for member, given in errors.items():
        answers += [{"name": f"{member}-12", "error": error} for error in given]

    with tempfile.TemporaryDirectory() as directory:
        ledger = Ledger(pathlib.Path(directory, "ledger"))
        ledger.file.close()
    account = ledger.open(call)
    now = time.time()
    account.lines.append(Line(now, call.caller, "issued", {}))
    account.lines += [Line(now, name, "started", {"pattern": PATTERN}) for name in POOLS["west"]]
    account.lines.append(Line(now, call.caller, "ended", {"answers": answers}))
    report = Report(0)
    with contextlib.redirect_stdout(io.StringIO()):
        Audit(account, ledger, report).check()
    return set(report.violations)


class CallsToAll(unittest.TestCase):
    def test_silent_member_has_one_error_for_all_of_its_workers(self):
        for code in NO_ANSWER:
            self.assertEqual(violations({"agent-west": [{"code": code}]}), set())

    def test_other_errors_stand_for_one_worker(self):
        self.assertIn("not-run-is-true", violations({"agent-west": [{"code": "act_execute"}]}))

    def test_false_denial_is_reported_beside_a_silent_member(self):
        for code in NO_ANSWER:
            silence = {"code": code}
            for errors in [
                {"agent-west": [silence], "c": [NOT_RUN]},
                {"agent-west": [silence, silence], "c": [NOT_RUN]},
                {"agent-west": [silence, NOT_RUN]},
                {"agent-west": [{"code": code, "not_run": True}]},
            ]:
                self.assertIn("not-run-is-true", violations(errors), errors)

    def test_missing_answer_is_reported_beside_a_silent_member(self):
        errors = {"agent-west": [{"code": "connection_lost"}], "c": []}
        self.assertEqual(violations(errors), {"not-run-is-true", "reaches-all"})


if __name__ == "__main__":
    unittest.main()
