"""Runs the alerts through promtool for each kind of outage, at each promised scrape interval.

A scenario says what each member does in each second. Its counters follow from that, and each member
is scraped at another moment.
"""

import json
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

RULES = Path(__file__).parents[2] / "packaging/prometheus/alerts.yml"
INTERVALS = [15, 30, 60]
STEP = 5
END = 900
# The shorter of these outages fall within one scrape interval, or across two.
STARTS = [301, 352]

PREFIX = "grapevine_service_"
PDF = "cmd:pdf"
CANARY = "cmd:pdf,lane:canary"


def made(pattern, *, fails=False, absent=False, count=1):
    return {
        ("calls_total", None): count,
        ("call_errors_total", None): count * fails,
        ("pattern_call_duration_seconds_count", pattern): count,
        ("pattern_call_errors_total", pattern): count * fails,
        ("pattern_absent_calls_total", pattern): count * absent,
    }


def received(pattern, *, fails=False):
    return {
        ("pattern_request_duration_seconds_count", pattern): 1,
        ("pattern_request_errors_total", pattern): int(fails),
    }


def absence(pattern):
    return {("pattern_absent", pattern): 1}


def beside_other_calls(counts):
    busy = made("cmd:busy", count=100)
    return {key: counts.get(key, 0) + busy.get(key, 0) for key in [*counts, *busy]}


# Each of these returns what every member counts in one second, or `None` for a member that is down.


def failing_action(second, is_out):
    return [beside_other_calls(made(PDF, fails=is_out))] * 3 + [received(PDF, fails=is_out)]


def failing_rare_action(second, is_out):
    return [beside_other_calls(made(PDF, fails=is_out) if second % 40 == 0 else {})]


def failing_messages(second, is_out):
    return [made(PDF), received(PDF, fails=is_out), received(PDF, fails=is_out)]


def one_provider_fails_messages(second, is_out):
    return [made(PDF), received(PDF, fails=is_out), *[received(PDF)] * 3]


def failing_canary(second, is_out):
    caller = beside_other_calls(made(CANARY, fails=True) if is_out else made(PDF))
    return [caller, caller, caller, received(CANARY, fails=True) if is_out else None]


def refusing_canary(second, is_out):
    moved = {("pattern_moved_calls_total", CANARY): 1} if is_out else {}
    return [made(PDF) | moved] * 3


def absent_action(second, is_out):
    counts = made(PDF, fails=is_out, absent=is_out) | (absence(PDF) if is_out else {})
    return [beside_other_calls(counts)] * 4


def absent_action_with_default(second, is_out):
    return [made(PDF, absent=is_out) | (absence(PDF) if is_out else {})]


def unmatched_calls(second, is_out):
    return [{("calls_total", None): 1, ("call_errors_total", None): int(is_out)}]


def bursts_of_unmatched_calls(second, is_out):
    """Half of the calls fail, but most scrapes see none of them."""
    burst = 45 * (is_out and second % 45 == 0)
    return [{("calls_total", None): 1 + burst, ("call_errors_total", None): burst}]


def failing_job(second):
    return [beside_other_calls(made(PDF, fails=True, count=20) if second % 90 == 0 else {})]


def two_unlucky_calls(second):
    is_called = second in (0, 300, 360)
    return [beside_other_calls(made(PDF, fails=second > 0) if is_called else {})]


OUTAGES = {
    failing_action: "GrapevineActionFails",
    failing_rare_action: "GrapevineActionFails",
    failing_messages: "GrapevineActionFails",
    one_provider_fails_messages: "GrapevineActionFails",
    failing_canary: "GrapevineActionFails",
    refusing_canary: "GrapevineCallsMoveToFallback",
    absent_action: "GrapevineActionAbsent",
    absent_action_with_default: "GrapevineActionAbsent",
    unmatched_calls: "GrapevineCallsFail",
    bursts_of_unmatched_calls: "GrapevineCallsFail",
}


def rollout(second):
    """Each provider in turn refuses its calls for two seconds, and is then down for 20."""

    def provider(number):
        since = second - 300 - 30 * number
        return None if 2 <= since < 22 else received(PDF, fails=0 <= since < 2)

    return [made(PDF), *map(provider, range(8))]


def canary_drains_and_stops(second):
    """A few calls move before its callers hear of the drain, and its record stays after it."""
    if second < 300:
        return [made(CANARY), received(CANARY)]
    if second < 302:
        return [made(PDF) | {("pattern_moved_calls_total", CANARY): 1}, {}]
    if second < 600:
        return [made(PDF), {}]
    return [made(PDF) | absence(CANARY), None]


def scrapes(activity, interval):
    """Returns promtool's input series."""
    seconds = [activity(second) for second in range(END)]
    inputs = []
    for member in range(len(seconds[0])):
        counters = Counter()
        scraped = {}
        for second, counts in enumerate(members[member] for members in seconds):
            if counts is None:
                counters.clear()
            else:
                counters.update(counts)
                for key in [key for key in counters if key[0] == "pattern_absent"]:
                    del counters[key]
            if (second + 20 * member) % interval == 0:
                gauges = {key: 1 for key in counts or {} if key[0] == "pattern_absent"}
                scraped[second] = dict(counters) | gauges
        for key in {key for scrape in scraped.values() for key in scrape}:
            name, pattern = key
            label = f',pattern="{pattern}"' if pattern else ""
            values = [
                str(scraped[second].get(key, "stale")) if second in scraped else "_"
                for second in range(0, END, STEP)
            ]
            series = f'{PREFIX}{name}{{job="shop",instance="n{member}"{label}}}'
            inputs.append({"series": series, "values": " ".join(values)})
    return inputs


def fired(alerts, since, until):
    """Expects exactly these alerts to have fired at some time in a period."""
    period = f'ALERTS{{alertstate="firing"}}[{until - since}s]'
    return {
        "expr": f"group by (alertname) (count_over_time({period}))",
        "eval_time": f"{until}s",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts],
    }


def none_begins_after(time):
    def until(end):
        return f"group by (alertname) (count_over_time(ALERTS[{end}s] @ {end}))"

    return {"expr": f"{until(END)} unless {until(time)}", "eval_time": f"{END}s", "exp_samples": []}


def test(name, activity, interval, expectations):
    return {
        "name": f"{name}, scraped every {interval} s",
        "interval": f"{STEP}s",
        "input_series": scrapes(activity, interval),
        "promql_expr_test": expectations,
    }


def outage(scenario, start, length, interval, expectations):
    def activity(second):
        return scenario(second, start <= second < start + length)

    name = f"{scenario.__name__} for {length} s from {start} s"
    return test(name, activity, interval, expectations)


def tests(interval):
    nothing = [fired([], 0, END)]
    yield test("rollout", rollout, interval, nothing)
    yield test("canary_drains_and_stops", canary_drains_and_stops, interval, nothing)
    yield test("two_unlucky_calls", two_unlucky_calls, interval, nothing)
    yield test("failing_job", failing_job, interval, [fired(["GrapevineActionFails"], 0, 300)])
    for length in 55, 80, 123:
        in_time = none_begins_after(STARTS[0] + length + interval + 15)
        yield outage(failing_canary, STARTS[0], length, interval, [in_time])
    for scenario, alert in OUTAGES.items():
        for start in STARTS:
            yield outage(scenario, start, 20, interval, nothing)
            names_action = alert != "GrapevineCallsFail"
            due = start + (120 if interval == 15 and names_action else 300)
            expectations = [
                fired([], 0, start),
                fired([alert], due - 15, due),
                fired([alert], start + 285, start + 300),
                fired([alert], 0, END),
                fired([], start + 300 + 210, END),
            ]
            yield outage(scenario, start, 300, interval, expectations)


def late_rules():
    """Returns rules that only see a sample four seconds after its time, as with slow scrapes.

    Selectors with an offset look further back than that anyway.
    """
    selector = rf"{PREFIX}\w+(\[\w+\])?(?![\w\[{{]| offset)"
    return re.sub(selector, r"\g<0> offset 4s", RULES.read_text())


def late_tests():
    """Only the first member takes part, whose scrapes begin just as the rules are evaluated."""
    failures = [failing_action, failing_rare_action, unmatched_calls]
    for scenario in [*failures, refusing_canary, absent_action]:

        def activity(second, scenario=scenario):
            return scenario(second, second >= STARTS[0])[:1]

        expectations = [fired([OUTAGES[scenario]], 0, STARTS[0] + 315)]
        yield test(f"{scenario.__name__} with late samples", activity, 15, expectations)


def run(rules, all_tests):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "rules.yml").write_text(rules)
        document = {"rule_files": ["rules.yml"], "evaluation_interval": "15s", "tests": all_tests}
        file = Path(folder, "tests.yml")
        file.write_text(json.dumps(document))
        return subprocess.run(["promtool", "test", "rules", file], check=False).returncode


def main():
    on_time = [it for interval in INTERVALS for it in tests(interval)]
    return run(late_rules(), list(late_tests())) or run(RULES.read_text(), on_time)


if __name__ == "__main__":
    sys.exit(main())
