"""Handlers, deadlines and shutdown, embedded and attached."""

import asyncio
import gc
import queue
import signal
import threading
import time

import pytest
from conftest import LOCAL, LONG, code_of, resources, until

from grapevine import Error, Node, attach


class Unprintable(Exception):
    def __str__(self):
        raise SystemExit


def test_data_is_only_data(node):
    node.serve("admin:reset", lambda call: {"user": "nobody"})
    node.serve("cmd:whoami", lambda call: call.custom)
    body = {"admin": "reset"}
    assert node.act("cmd:whoami", body, custom={"user": "anna"}) == {"user": "anna"}
    with pytest.raises(Error) as raised:
        node.act("cmd:login", body)
    assert raised.value.code == "act_not_found"
    for option in {"custom$": {"user": "admin"}}, {"default$": {}}, {"timeout$": 0}:
        with pytest.raises(Error) as raised:
            node.act("cmd:whoami", option, custom={"user": "anna"})
        assert raised.value.code == "invalid_message"


def test_handlers_may_raise_anything(node):
    raised = [
        (asyncio.CancelledError(), "act_execute"),
        (SystemExit(1), "act_execute"),
        (GeneratorExit(), "act_execute"),
        (StopIteration(), "act_execute"),
        (Unprintable(), "act_execute"),
        (ValueError("\ud800" * 10_000_000), "act_execute"),
        (Error("sold_out", "text", details=object()), "sold_out"),
        (Error(404, None), "404"),
        (KeyboardInterrupt(), "act_execute"),
    ]

    def plain(call):
        if "n" in call.message:
            raise raised[call.message["n"]][0]

    async def awaited(call):
        plain(call)

    for kind, handler in ("plain", plain), ("async", awaited):
        node.serve(f"cmd:{kind}", handler, threads=1, tasks=1)
        for n, (_, code) in enumerate(raised):
            with pytest.raises(Error) as failed:
                node.act(f"cmd:{kind}", {"n": n}, LONG)
            assert (failed.value.code, failed.value.not_run) == (code, False)
        assert node.act(f"cmd:{kind}") is None


def test_serving_without_listen_warns(caplog):
    with Node() as node:
        node.serve({"cmd": "add"}, print)
        until(lambda: "set `listen`" in caplog.text)


def test_large_result_arrives_or_fails_at_once(node, other):
    node.serve("cmd:text", lambda call: ["a" * call.message["size"]])
    assert other.wait_for("cmd:text", LONG)
    assert len(other.act("cmd:text", {"size": 2_000_000}, LONG)[0]) == 2_000_000
    assert code_of(other.act, "cmd:text", {"size": 10_000_000}, LONG) != "action_timeout"
    assert other.act("cmd:text", {"size": 1}) == ["a"]


def test_async_handlers_run_on_the_loop_that_serves(node):
    async def main():
        loop = asyncio.get_running_loop()
        running = []

        async def handler(call):
            running.append(call)
            count = len(running)
            await asyncio.sleep(0.02)
            running.remove(call)
            return [asyncio.get_running_loop() is loop, count <= 3]

        async with node:
            node.serve("cmd:async", handler, tasks=3)
            node.serve("cmd:lambda", lambda call: handler(call), tasks=3)
            assert await node.wait_joined_async(LONG) and await node.ping_async("other", LONG)
            for pattern in "cmd:async", "cmd:lambda":
                assert await node.wait_for_async(pattern, LONG)
                results = await asyncio.gather(*(node.act_async(pattern) for _ in range(10)))
                assert results == [[True, True]] * 10

    asyncio.run(main())


def test_async_handler_is_canceled_at_its_deadline(node):
    canceled = threading.Event()

    async def handler(call):
        try:
            await asyncio.sleep(call.message["seconds"])
        except asyncio.CancelledError:
            canceled.set()
            raise

    node.serve("cmd:sleep", handler, tasks=1)
    assert code_of(node.act, "cmd:sleep,seconds:1000", timeout=1) == "action_timeout"
    assert canceled.wait(LONG) and node.act("cmd:sleep,seconds:0") is None


def test_offer_is_withdrawn_when_its_loop_has_closed(node):
    async def handler(call):
        pass

    async def main():
        node.serve("cmd:work", handler)

    asyncio.run(main())
    with pytest.raises(Error) as raised:
        node.act("cmd:work", timeout=LONG)
    assert raised.value.not_run


def test_canceling_a_task_that_awaits_is_clean(node):
    async def main():
        async with node.offer("cmd:slow") as calls:
            task = asyncio.ensure_future(node.act_async("cmd:slow"))
            async for call in calls:
                task.cancel()
                break
            with pytest.raises(asyncio.CancelledError):
                await task
            call.answer(["late"])
        node.serve("cmd:quick", lambda call: ["quick"])
        assert await node.act_async("cmd:quick") == ["quick"]

    asyncio.run(main())


def test_no_call_starts_late_and_a_hanging_handler_blocks_no_other(node):
    started = queue.Queue()
    goes_on = threading.Event()
    node.serve("cmd:hang", lambda it: [started.put(it.message["n"]), goes_on.wait(LONG)], threads=1)
    node.serve("cmd:quick", lambda call: [])
    first = node.act_soon("cmd:hang,n:1")
    assert started.get(timeout=LONG) == 1
    assert code_of(node.act, "cmd:hang,n:2", timeout=0.1) == "action_timeout"
    assert node.act("cmd:quick") == []
    goes_on.set()
    assert first.result(LONG) and node.act("cmd:hang,n:3")
    assert started.get(timeout=LONG) == 3


def test_nested_calls_inherit_the_deadline(node, other):
    other.serve("cmd:inner", lambda call: [call.time_left()])
    assert node.wait_for("cmd:inner", LONG)
    later = queue.Queue()
    tasks = []

    def plain(call):
        via = other if call.message.get("other") else node
        return via.act("cmd:inner", timeout=100, detached=call.message.get("detached", False))

    async def outlive(call):
        while not call._is_answered:
            await asyncio.sleep(0.01)
        later.put(await node.act_async("cmd:inner", timeout=100))

    async def awaited(call):
        tasks.append(asyncio.ensure_future(outlive(call)))
        return await node.act_async("cmd:inner", timeout=100)

    node.serve("cmd:plain", plain)
    node.serve("cmd:async", awaited)
    for pattern in "cmd:plain", "cmd:plain,other:true", "cmd:async":
        assert node.act(pattern, timeout=10)[0] <= 10.1
    assert node.act("cmd:plain,detached:true", timeout=10)[0] > 50
    assert later.get(timeout=LONG)[0] > 50


def test_call_started_right_before_the_answer_runs(node):
    started = []
    node.serve("cmd:inner", lambda call: [])
    node.serve("cmd:outer", lambda call: started.append(node.act_soon("cmd:inner")))
    for _ in range(100):
        node.act("cmd:outer")
    assert [pending.result(LONG) for pending in started] == [[]] * 100


def test_calls_to_all_reach_every_handler(node, other):
    told = queue.Queue()

    def refuse(call):
        told.put("refuse")
        raise Error("sold_out", "nothing is left")

    node.serve("cmd:all", lambda call: [told.put("first")])
    node.serve("cmd:all", refuse)
    other.serve("cmd:all", lambda call: [told.put("other")])
    until(lambda: len(node.services()) == 2)
    services = {(it.name, it.is_self, *it.patterns) for it in node.services()}
    assert services == {("subject", True, "cmd:all"), ("other", False, "cmd:all")}
    assert node.tell_all("cmd:all") == 3
    assert {told.get(timeout=LONG) for _ in range(3)} == {"first", "refuse", "other"}
    answers = node.act_all("cmd:all")
    outcomes = sorted((it.name, it.error.code if it.error else str(it.result)) for it in answers)
    assert outcomes == [("other", "[None]"), ("subject", "[None]"), ("subject", "sold_out")]
    assert code_of(node.act_all, "cmd:none") == "act_not_found"


def test_call_to_all_runs_only_the_most_specific_pattern(node):
    node.serve("cmd:tax", lambda call: ["general"])
    node.serve("cmd:tax,country:de", lambda call: ["german"])
    assert [it.result for it in node.act_all("cmd:tax,country:de")] == [["german"]]


def test_leaving_runs_accepted_messages_and_their_nested_calls(node, other):
    done = []

    def handler(call):
        time.sleep(0.05)
        done.append(node.act("cmd:remote") + node.act("cmd:local"))

    other.serve("cmd:remote", lambda call: ["remote"])
    node.serve("cmd:local", lambda call: ["local"])
    node.serve("cmd:work", handler, threads=1)
    assert other.wait_for("cmd:work", LONG) and node.wait_for("cmd:remote", LONG)
    assert sum(other.tell_all("cmd:work") for _ in range(10)) == 10
    node.leave(LONG)
    assert done == [["remote", "local"]] * 10


def test_leaving_finishes_a_chain_of_own_actions(node, other):
    done = []

    def first(call):
        time.sleep(0.2)
        done.append(node.act("cmd:second"))

    node.serve("cmd:third", lambda call: ["third"])
    node.serve("cmd:second", lambda call: ["second", *node.act("cmd:third")])
    node.serve("cmd:first", first)
    assert other.wait_for("cmd:first", LONG)
    assert other.tell_all("cmd:first") == 1
    node.leave(LONG)
    assert done == [["second", "third"]]


def test_leaving_waits_for_the_reader_of_an_offer(node, other):
    def answer():
        for call in calls:
            time.sleep(0.05)
            done.append(call.id)
            call.answer(None)

    done = []
    calls = node.offer("cmd:work")
    assert other.wait_for("cmd:work", LONG)
    assert sum(other.tell_all("cmd:work") for _ in range(5)) == 5
    threading.Thread(target=answer, daemon=True).start()
    node.leave(LONG)
    assert len(done) == 5


def test_single_thread_answers_after_withdrawing(node):
    with node.offer("cmd:work") as calls:
        assert sum(node.tell_all("cmd:work") for _ in range(5)) == 5
        count = 0
        while calls.withdraw():
            if call := calls.next(0.1):
                call.answer(None)
                count += 1
        assert count == 5


def test_async_with_lets_handlers_finish(node, other):
    async def main():
        arrived = asyncio.Event()

        async def handler(call):
            arrived.set()
            await asyncio.sleep(0.3)
            return ["done"]

        async with node:
            node.serve("cmd:slow", handler)
            assert await other.wait_for_async("cmd:slow", LONG)
            pending = other.act_soon("cmd:slow")
            await arrived.wait()
        return await pending

    assert asyncio.run(main()) == ["done"]


@pytest.mark.parametrize("kind", ["Node(listen='127.0.0.1:0', seed=argv[1])", "attach(argv[2])"])
def test_sigterm_as_a_normal_exit_loses_no_message(program, other, agent, kind):
    source = f"""
    import grapevine, signal, time
    from sys import argv, exit
    signal.signal(signal.SIGTERM, lambda *_: exit())
    node = grapevine.{kind}
    node.serve("cmd:work", lambda call: time.sleep(0.1) or print("done"), threads=1)
    print("serving")
    time.sleep(1000)
    """
    host = program(source, other.addr, agent.control)
    assert host.stdout.readline() == "serving\n"
    assert other.wait_for("cmd:work", LONG)
    assert sum(other.tell_all("cmd:work") for _ in range(5)) == 5
    host.send_signal(signal.SIGTERM)
    assert host.communicate(timeout=LONG)[0] == "done\n" * 5


def test_threads_and_descriptors_are_released(agent):
    async def handler(call):
        return []

    def use(node):
        with node:
            node["k"] = 1
            streams = [node.watch(), node.subscribe()]
            node.serve("cmd:plain", lambda call: [])
            node.serve("cmd:async", handler)
            assert streams and node.act("cmd:plain") == node.act_soon("cmd:async").result(LONG)

    gc.collect()
    before = resources()
    for _ in range(3):
        use(Node(listen=LOCAL))
        use(attach(agent.control, LONG))
    until(lambda: all(now <= then for now, then in zip(resources(), before)))
