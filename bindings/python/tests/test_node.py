"""The interface of a node, embedded and attached."""

import asyncio
import concurrent.futures
import contextlib
import logging
import pickle
import select
import subprocess
import sys
import threading

import pytest
from conftest import LOCAL, LONG, PROGRAM, code_of, free_address, states, until

from grapevine import Error, Node, Settings, _native, attach


def test_keys(node, other):
    node.set("a", {"port": [80, None]}, ttl=60)
    node.update({"b": 1, "c": "text"})
    del node["b"]
    entry = until(lambda: other.entry("a", member="subject"))
    assert (entry.peer, entry.name, entry.value) == (node.addr, node.name, {"port": [80, None]})
    assert 1 < node.entry("a").ttl <= 60 and node.entry("c").ttl is None
    assert [(entry.key, entry.value) for entry in node.find("c")] == [("c", "text")]
    assert "b" not in node and "c" in node and node.get("a", member="nobody") is None
    assert code_of(node.set, "grapevine/a", 1) == "reserved_key"
    assert code_of(node.update, {"a": "x" * 900, "b": 1}) == "update_too_large"


def test_members_and_owners(node, other):
    other["role"] = "web"
    until(lambda: node.get("role", member="other") and len(other.owners("anna", 2)) == 2)
    assert [(it.name, it.is_self) for it in node.members()] == [("subject", True), ("other", False)]
    assert [it.name for it in node.owners("anna", 2, with_values={"role": "web"})] == ["other"]
    for key in "abcdef":
        assert node.owners(key)[0].peer == other.owners(key)[0].peer


def test_filters_select_members(node, other):
    def names(**conditions):
        return [member.name for member in node.members(**conditions)]

    node["port"] = "80"
    with Node(seed=other.addr, name="far", zone="eu-b", set={"port": 80, "spare": None}) as far:
        until(lambda: len(node.owners("anna", 3)) == 3)
        assert names(zone="eu-b") == names(with_values={"port": 80}) == ["far"]
        assert names(with_values={"spare": None}) == ["far"]
        assert names(with_values={"port": "80"}) == ["subject"]
        assert names(with_keys=["port"]) == ["subject", "far"]
        assert names(with_keys="port", without_self=True) == ["far"]
        for conditions in {"zone": "eu-b"}, {"with_keys": ["port"], "without_self": True}:
            assert [owner.name for owner in node.owners("anna", 3, **conditions)] == ["far"]
        assert far.wait_joined(LONG)
    until(lambda: names(states=["failed", "left"]) == ["far"])
    assert names(states="alive") == ["subject", "other"]
    assert code_of(node.members, states=["asleep"]) == "bad_request"


def test_find_key_ignores_longer_keys(node):
    node.update({"shard/1": "one", "shard/10": "ten"})
    assert [entry.value for entry in node.find_key("shard/1")] == ["one"]
    assert node.find_key("shard/") == []


def test_join_merges_two_clusters(node):
    with Node(name="apart", set={"role": "db"}) as apart:
        assert node.join([apart.addr], LONG)
        assert node.get("role", member="apart") == "db"
    with pytest.raises(ValueError, match="wait_joined"):
        node.join([])


def test_initial_key_with_an_equals_sign_is_refused():
    with pytest.raises(ValueError, match="after the node starts"):
        Node(set={"a=b": 1})


def test_zones_spread_owners(node, other):
    with Node(seed=other.addr, name="far", zone="eu-b", service_prefer_zone=False):
        until(lambda: len(node.owners("anna", 3)) == 3)
        zones = {it.name: it.zone for it in node.members()}
        assert zones == {"subject": None, "other": None, "far": "eu-b"}
        for key in "abcdefghijklmnop":
            assert {it.zone for it in node.owners(key, 2, spread=True)} == {None, "eu-b"}


def test_members_have_their_paths(node, other):
    path = until(lambda: node.members()[1].path)
    assert 0 <= path.min_rtt <= path.rtt < LONG and 0 <= path.age < LONG
    assert node.members()[0].path is None


def test_ping(node, other):
    assert 0 < node.ping("other", LONG) < LONG
    assert code_of(node.ping, "nobody") == "unknown_peer"


def test_survivor_confirms_writes_again_once_it_has_forgotten_its_peer(node, other):
    other.stop()
    until(lambda: node.members(states=["failed"]))
    assert code_of(node.shared.set, "mode", "slow", wait=True, timeout=0.2) == "not_replicated"
    node.forget("other")
    assert [it.name for it in node.members()] == ["subject"]
    node.shared.set("mode", "fast", wait=True)


def test_watch_and_events(node, other):
    with pytest.raises(TypeError, match="node.topic"):
        node.subscribe("news")
    watch, events = node.watch("k"), node.subscribe(prefix="k")
    for kind, value in [("added", 1), ("updated", 2)]:
        assert watch.next() is None and not select.select([watch], [], [], 0)[0]
        other["k"] = value
        assert select.select([watch], [], [], LONG)[0]
        change, entry = watch.next(LONG)
        assert (change, entry.name, entry.value) == (kind, "other", value)
    other.leave(LONG)
    assert watch.next(LONG)[0] == "removed"
    seen = [events.next(LONG) for _ in range(5)]
    assert seen.pop(1).kind == "ready"
    assert [event.kind for event in seen] == ["peer_alive", "update", "update", "peer_left"]
    assert (seen[2].key, seen[2].value, seen[2].name) == ("k", 2, "other")


@pytest.mark.parametrize("kind", ["embedded", "attached"])
def test_duplicate_is_ready_once_its_name_is_free(request, other, kind):
    with Node(seed=other.addr, name="subject") as holder:
        assert holder.wait_joined(LONG)
        until(lambda: any(member.name == "subject" for member in other.members()))
        if kind == "embedded":
            node = Node(seed=other.addr, name="subject")
        else:
            node = attach(request.getfixturevalue("agent").control, LONG)
        with node:
            assert node.wait_joined(LONG)
            assert (node.health(), node.is_ready()) == ("duplicate", False)
            holder.leave(LONG)
            until(node.is_ready)


def test_reports(node):
    until(lambda: node.health() == "joined")
    assert node.is_ready() and node.stats()["datagrams_sent"] > 0
    assert node.stats()["service"]["calls"] == 0 and "# TYPE grapevine_" in node.metrics()


def test_options_of_a_call(node, other):
    node.serve("cmd:who", lambda call: ["subject"])
    other.serve("cmd:who", lambda call: ["other"])
    until(lambda: node.tell_all("cmd:who") == other.tell_all("cmd:who") == 2)
    assert node.act("cmd:who", to="other") == ["other"]
    for key in range(10):
        owner = [node.owners(str(key))[0].name]
        assert node.act("cmd:who", shard=key) == node.act({"cmd": "who", "shard$": key}) == owner
    with node.offer("cmd:slow"):
        assert code_of(node.act, "cmd:slow", timeout=0.05) == "action_timeout"
    assert code_of(node.act, "cmd:who", to="other", shard=1) == "invalid_message"
    with pytest.raises(TypeError):
        node.act("cmd:who", shrad=1)


def test_only_an_idempotent_call_runs_twice(node, other):
    def is_offered_by_other(pattern):
        with contextlib.suppress(Error):
            return node.act(pattern, to="other")

    for idempotent, pattern in (False, "cmd:once"), (True, "cmd:twice"):
        with Node(listen=LOCAL, seed=other.addr) as third, third.offer(pattern) as calls:
            assert node.wait_for(pattern, LONG)
            pending = node.act_soon(pattern, idempotent=idempotent)
            assert calls.next(LONG)
            other.serve(pattern, lambda call: ["second"])
            until(lambda: is_offered_by_other(pattern))
            third.stop()
        if idempotent:
            assert pending.result(LONG) == ["second"]
        else:
            assert code_of(pending.result, LONG) == "connection_lost"


def test_context_and_prior(node, other):
    other.serve("cmd:price", lambda call: [call.custom, call.transaction])
    assert node.wait_for("cmd:price", LONG)
    node.serve("cmd:price,region:eu", lambda it: [node.act(it.message, prior=True), it.transaction])
    [custom, inner], outer = node.act("cmd:price,region:eu", custom={"user": "anna"})
    assert custom == {"user": "anna"} and inner == outer


def test_errors_of_handlers(node, other):
    def refuse(call):
        raise Error("sold_out", "nothing is left", {"left": 0})

    node.serve("cmd:refuse", refuse)
    node.serve("cmd:fail", lambda call: 5)
    assert other.wait_for("cmd:fail", LONG) and not node.wait_for("cmd:none", 0.01)
    assert code_of(other.act, "cmd:fail") == code_of(node.act, "cmd:fail") == "result_not_objarr"
    for pattern, expected in [("cmd:refuse", ("sold_out", {"left": 0}, False)),
                              ("cmd:none", ("act_not_found", None, True))]:
        with pytest.raises(Error) as raised:
            node.act(pattern)
        error = pickle.loads(pickle.dumps(raised.value))
        assert (error.code, error.details, error.not_run) == expected
        assert str(error) == str(raised.value) and not str(error).startswith("(")


def test_one_event_loop_calls_and_answers(node):
    async def answer(calls):
        async for call in calls:
            call.answer([call.message["n"]])

    async def main():
        answering = asyncio.ensure_future(answer(node.offer("cmd:echo")))
        results = await asyncio.gather(*(node.act_soon("cmd:echo", {"n": n}) for n in range(20)))
        answering.cancel()
        return results

    assert asyncio.run(main()) == [[n] for n in range(20)]


def test_leaving_answers_calls(node, other):
    arrived, goes_on = threading.Event(), threading.Event()
    node.serve("cmd:slow", lambda call: [arrived.set(), goes_on.wait(LONG)])
    assert other.wait_for("cmd:slow", LONG)
    pending = other.act_soon("cmd:slow")
    assert arrived.wait(LONG) and not pending.done()
    threading.Timer(0.3, goes_on.set).start()
    node.leave(LONG)
    assert pending.result(LONG) == [None, True]


def test_node_is_closed_while_threads_use_it(node):
    def find():
        while True:
            node.find()

    with concurrent.futures.ThreadPoolExecutor() as threads:
        finding = [threads.submit(code_of, find) for _ in range(3)]
        watching = threads.submit(list, node.watch())
        node.stop()
        assert [it.result(LONG) for it in finding] == ["closed"] * 3
        assert watching.result(LONG) == []


def test_keys_work_like_a_dict(node):
    for keys in node, node.shared:
        keys["flag"] = None
        assert "flag" in keys and keys["flag"] is None and keys.get("flag", 1) is None
        assert next(keys.watch("flag"))[0] == "added"
        del keys["flag"]
        assert "flag" not in keys and keys.get("flag", 1) == 1
        with pytest.raises(KeyError):
            keys["flag"]
        with pytest.raises(TypeError, match="to iterate"):
            list(keys)


def test_closing_leaves_the_cluster(other):
    node = Node(seed=other.addr)
    assert node.wait_joined(LONG) == 2
    address = node.addr
    node.close()
    until(lambda: states(other).get(address) == "left")


def test_port_is_free_after_the_end():
    address = free_address()
    with Node(bind=address) as first:
        kept = first.watch(), first.offer("a:1")
    with Node(bind=address) as second:
        assert second.addr == address and kept[0].next() is None


def test_settings_take_python_values(other):
    with Node(interval=0.25, seed=(other.addr,), name=None, set={"port": "80", "n": 1e16}) as node:
        assert node["n"] == 1e16
        assert node["port"] == "80" and node.wait_joined(LONG)
        assert states(node)[other.addr] == "alive"
    with pytest.raises(Error, match="5ms"):
        Node(interval=0.005)


def test_settings_type_matches_the_library():
    declared = {name: repr(kind) for name, kind in Settings.__annotations__.items()}
    assert declared.keys() == _native.settings().keys()
    for name, form in _native.settings().items():
        assert ("Duration" in declared[name]) == (form == "DURATION"), name


def test_misspelled_names_are_caught(tmp_path):
    with pytest.raises(Error, match="did you mean `interval`"):
        Node(intervall=1)
    lines = [
        "from grapevine import Node",
        "Node(interval=1, seed=['a'], set={'a': 1}).act('a:1', shard=1)",
        "Node(intervall=1)",
        "Node().act('a:1', shrad=1)",
    ]
    command = [sys.executable, "-m", "mypy", "--strict", "-c", "\n".join(lines)]
    report = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert [line.split(":")[1] for line in report.splitlines() if ": error" in line] == ["3", "4"]


JOIN_LOG = "grapevine.join"


def test_library_uses_logging(caplog):
    with caplog.at_level(logging.WARNING), Node(seed="127.0.0.1:1", interval="50ms") as node:
        until(lambda: any("seed" in it.message for it in caplog.records if it.name == JOIN_LOG))
        with pytest.raises(Error, match="does not answer"):
            node.wait_joined(0.05)


@pytest.mark.parametrize("empty", [None, [], {}, ""])
def test_empty_key_file_is_refused(empty):
    with pytest.raises(Error, match="without encryption"):
        Node(key_file=empty)


def test_key_file_in_the_environment_is_not_ignored(monkeypatch):
    monkeypatch.setenv("GRAPEVINE_KEY_FILE", "keys")
    with pytest.raises(Error, match="GRAPEVINE_KEY_FILE is set"):
        Node()


def test_seed_in_the_environment_is_not_ignored(monkeypatch):
    monkeypatch.setenv("GRAPEVINE_SEED", "127.0.0.1:1")
    with pytest.raises(Error, match="GRAPEVINE_SEED is set"):
        Node()
    with pytest.raises(Error, match="GRAPEVINE_SEED is set"):
        Node(seed=None)
    with Node(seed=[]) as alone:
        alone.wait_joined()


def test_open_node_warns(caplog):
    settings = dict(bind="0.0.0.0:0", advertise="127.0.0.1", allow_plaintext=True)
    with caplog.at_level(logging.WARNING), Node(**settings):
        until(lambda: "accepting unencrypted gossip" in caplog.text)


@pytest.mark.parametrize("setting", ["key_file", "cluster", "seed", "fanout"])
def test_misplaced_key_is_not_quoted(setting):
    key = "q2Zk+V7cXw9RtB1mYh/4LpAs8EdGj0NuKf3oIi6TyCw="
    with pytest.raises(Error) as raised:
        Node(**{setting: key})
    assert key[:12] not in str(raised.value)


@pytest.mark.parametrize("setting", ["bind", "listen"])
def test_network_address_needs_a_key_or_permission(setting, tmp_path, monkeypatch):
    monkeypatch.setenv("GRAPEVINE_ALLOW_PLAINTEXT", "true")
    settings = {"bind": LOCAL, "advertise": "127.0.0.1", setting: "0.0.0.0:0"}
    with pytest.raises(Error, match="grapevine keygen.*`key_file`.*`allow_plaintext`") as raised:
        Node(**settings)
    assert raised.value.code == "config"
    subprocess.run([PROGRAM, "keygen", "--output", tmp_path / "keys"], check=True)
    Node(**settings, key_file=tmp_path / "keys").close()
    Node(**settings, allow_plaintext=True).close()
