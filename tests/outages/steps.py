"""The steps that a script can use. README.md lists them."""

import asyncio
import re
import signal

from world import pause, until

STEPS = []
# The margins of a write's deadline, from LINE_PROTOCOL.md.
MARGIN_MS = 500
# Clients count in whole milliseconds, and convert between clocks.
ROUNDING_MS = 20


def step(pattern):
    return lambda function: STEPS.append((re.compile(pattern), function))


def find(text):
    """Returns the function for a step, and its arguments."""
    for pattern, function in STEPS:
        if match := pattern.fullmatch(text):
            return function, match.groups()
    raise ValueError(f"there is no such step: {text}")


# What the agent and its peer do


@step(r"agent starts((?: --\S+)*)")
async def _(world, options):
    await world.start_agent(*options.split())
    await world.await_join()


@step(r"agent starts but cannot join((?: --\S+)*)")
async def _(world, options):
    await pause(world.peer)
    await world.start_agent(*options.split())


@step(r"agent joins")
async def _(world):
    world.peer.send_signal(signal.SIGCONT)
    await world.await_join()


@step(r"(agent|peer) hangs")
async def _(world, who):
    await pause(getattr(world, who))


@step(r"(agent|peer) resumes")
async def _(world, who):
    getattr(world, who).send_signal(signal.SIGCONT)


@step(r"agent (dies|stops)")
async def _(world, how):
    world.signal_agent(signal.SIGKILL if how == "dies" else signal.SIGTERM)
    await world.await_exit()


@step(r"agent begins to stop")
async def _(world):
    world.signal_agent(signal.SIGTERM)
    while (await world.to_agent.request("health"))["ready"]:
        await asyncio.sleep(0.02)


@step(r"agent has stopped")
async def _(world):
    await world.await_exit()


@step(r"agent (hangs|dies|stops) (before|after) (.+)")
async def _(world, how, when, request):
    struck = asyncio.get_running_loop().create_future()

    async def strike(name, forward):
        if when == "after":
            world.relay.drops_replies = True
            forward()
            while not await world.runs(name):
                await asyncio.sleep(0.02)
        await perform(world, f"agent {how}")
        if (how, when) == ("hangs", "before"):
            forward()
        struck.set_result(None)

    world.relay.trap = strike
    await perform(world, request)
    await struck


@step(r"peer (holds|answers) calls")
async def _(world, how):
    world.holds_calls = how == "holds"
    world.answer_calls()


@step(r"peer sets (\w+)(?: to (\w+))?")
async def _(world, name, value):
    await world.to_peer.request("shared_set", key=f"keys/{name}", value=value or name)


@step(r"peer deletes (\w+)")
async def _(world, name):
    await world.to_peer.request("shared_delete", key=f"keys/{name}")


@step(r"peer publishes (\w+)")
async def _(world, name):
    await world.to_peer.request("publish", topic="news", value=name)


@step(r"peer once offered (\w+)")
async def _(world, name):
    pattern = f"cmd:old,name:{name}"
    await world.to_peer.request("serve", pattern="cmd:old")
    await world.to_peer.request("serve", pattern=pattern)
    await world.to_peer.request("withdraw", pattern=pattern)
    while pattern not in (await world.to_peer.request("services")).get("absent", []):
        await asyncio.sleep(0.02)


# What the client asks for


@step(r"client attaches(?: with a patience of (\d+)s)?")
async def _(world, patience):
    await world.start_client(int(patience or 60))


@step(r"(call|publish|set|delete|retire) (\w+)((?: (?:timeout\$?=\d+s|idempotent\$?|wait))*)")
async def _(world, do, name, words):
    request = {"do": do, "name": name, "pattern": "cmd:work"}
    for word in words.split():
        option, _, seconds = word.removesuffix("s").partition("=")
        if option.endswith("$"):
            request["pattern"] += f",{option}:{int(seconds) * 1000 if seconds else 'true'}"
        else:
            request[option] = int(seconds) if seconds else True
    world.ask(request)


@step(r"watch")
async def _(world):
    world.ask({"do": "watch", "name": "watch"})
    await until(lambda: sendings(world, "watch"))


@step(r"subscribe")
async def _(world):
    world.ask({"do": "subscribe", "name": "subscribe"})
    await until(lambda: any(sent.is_settled for sent in sendings(world, "subscribe")))


# What must follow


@step(r"(\w+) succeeds")
async def _(world, name):
    outcome = await outcome_of(world, name)
    assert "code" not in outcome, describe(outcome)


@step(r"(\w+) fails with (\w+), (not run|may have run)")
async def _(world, name, code, flag):
    outcome = await outcome_of(world, name)
    expected = (code, flag == "not run")
    assert (outcome.get("code"), outcome.get("not_run")) == expected, describe(outcome)


@step(r"(\w+) took at least (\d+)s")
async def _(world, name, seconds):
    took = (await outcome_of(world, name))["at_ms"] - world.asked[name]["at_ms"]
    assert took >= int(seconds) * 1000 - ROUNDING_MS, f"it took {took:.0f} ms"


@step(r"(\w+) reaches the (agent|peer)")
async def _(world, name, who):
    await until(lambda: sendings(world, name))
    while who == "peer" and not await world.runs(name):
        await asyncio.sleep(0.02)


@step(r"watch resumes")
async def _(world):
    await until(lambda: len(sendings(world, "watch")) > 1)


@step(r"(\w+) (never ran|ran once|ran twice)")
async def _(world, name, times):
    await world.settle()
    runs = await world.runs(name)
    assert runs == ["never ran", "ran once", "ran twice"].index(times), f"it ran {runs} times"


@step(r"(\w+) was sent once")
async def _(world, name):
    count = len(sendings(world, name))
    assert count == 1, f"it was sent {count} times"


@step(r"(\w+) had the deadline of a write")
async def _(world, name):
    asked = world.asked[name]
    sent = sendings(world, name)[-1]
    timeout_ms = asked.get("timeout", 10) * 1000
    left_ms = sent.fields["timeout_ms"]
    waited_ms = sent.at_ms - asked["at_ms"]
    assert timeout_ms - waited_ms - ROUNDING_MS <= left_ms <= timeout_ms, f"it had {sent.fields}"
    sent_at = sent.fields["deadline_ms"] - MARGIN_MS - left_ms
    is_plausible = asked["at_ms"] - ROUNDING_MS <= sent_at <= sent.at_ms + ROUNDING_MS
    assert is_plausible, f"at {sent.at_ms:.0f}, it had {sent.fields}"


@step(r"(\w+) outlasted its deadline")
async def _(world, name):
    ended_at = (await outcome_of(world, name))["at_ms"]
    margin = ended_at - sendings(world, name)[-1].fields["deadline_ms"]
    assert margin >= MARGIN_MS - ROUNDING_MS, f"it failed {margin:.0f} ms after its deadline"


@step(r"client sees (.+)")
async def _(world, text):
    expected = sorted(text.split(", "))
    await until(lambda: len(world.reports) >= len(expected))
    seen = sorted(world.reports[: len(expected)])
    del world.reports[: len(expected)]
    assert seen == expected, f"it saw {', '.join(seen)}"


async def perform(world, text):
    function, arguments = find(text)
    await function(world, *arguments)


async def outcome_of(world, name):
    await until(lambda: name in world.outcomes)
    return world.outcomes[name]


def sendings(world, name):
    return [sent for sent in world.relay.sent if sent.name == name]


def describe(outcome):
    if "code" not in outcome:
        return "it succeeded"
    flag = "not run" if outcome["not_run"] else "may have run"
    return f"it failed with {outcome['code']}, {flag} ({outcome['message']})"
