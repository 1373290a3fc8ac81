"""A pattern that hides an action is absent until it is retired, unless that is a fallback."""

import asyncio
import signal

import pytest
from conftest import LOCAL, LONG, code_of, free_address, pause, until
from grapevine import Error, Node, attach

DRY = "cmd:purge,dry:true"
ROUTES = "grapevine/.routes/"


@pytest.fixture
def offer(node, other):
    other.serve("cmd:purge", lambda call: ["general"])
    offer = node.serve(DRY, lambda call: ["specific"])
    until(lambda: other.act(DRY) == ["specific"])
    until(lambda: node.shared.get(ROUTES + DRY))
    return offer


def fallbacks(node):
    return [pattern for service in node.services() for pattern in service.fallbacks]


def assert_is_absent(node):
    until(lambda: not any(DRY in service.patterns for service in node.services()))
    with pytest.raises(Error, match="grapevine retire") as raised:
        node.act(DRY)
    assert (raised.value.code, raised.value.not_run) == ("act_not_found", True)
    assert raised.value.details == {"absent": DRY}


@pytest.mark.parametrize("timeout", [0, LONG])
def test_closed_offer_is_absent_until_it_is_retired(offer, node, other, timeout):
    offer.close(timeout)
    assert_is_absent(other)
    node.retire({"dry": True, "cmd": "purge"})
    assert other.act(DRY) == ["general"]
    asyncio.run(node.retire_async(DRY))


def test_offer_of_a_closed_node_is_absent(offer, node, other):
    node.close()
    assert_is_absent(other)


@pytest.mark.usefixtures("offer")
def test_misspelled_retirement_names_the_pattern_that_was_meant(node):
    with pytest.raises(Error, match=DRY) as raised:
        node.retire("cmd:purge,dry:ture")
    assert raised.value.code == "unknown_pattern"
    assert raised.value.not_run


def test_fallback_takes_the_calls_of_a_closed_offer(node, other):
    node.serve("cmd:purge", lambda call: ["general"], fallback=True)
    with node.offer("cmd:write"), node.offer("cmd:read", fallback=True):
        until(lambda: fallbacks(other) == ["cmd:purge", "cmd:read"])
    with other.serve(DRY, lambda call: ["specific"]):
        until(lambda: node.act(DRY) == ["specific"])
    assert other.act(DRY) == ["general"]
    assert node.shared.list(ROUTES) == []


def test_only_true_declares_a_fallback(other):
    with pytest.raises(TypeError, match="True or False"):
        other.offer("cmd:purge", fallback="false")


def test_setting_declares_fallbacks():
    with Node(listen=LOCAL, fallback=["cmd:purge", "cmd:read"]) as node:
        for pattern in "cmd:purge", "cmd:read", "cmd:write":
            node.serve(pattern, lambda call: None)
        assert fallbacks(node) == ["cmd:purge", "cmd:read"]
    with pytest.raises(Error, match="as a string"):
        Node(fallback={"cmd": "purge"})


def test_variable_declares_fallbacks_for_an_unchanged_application(monkeypatch):
    monkeypatch.setenv("GRAPEVINE_FALLBACK", "cmd:purge;cmd:read")
    for settings, expected in ({}, "cmd:purge"), ({"fallback": "cmd:write"}, "cmd:write"):
        with Node(listen=LOCAL, **settings) as node:
            for pattern in "cmd:purge", "cmd:write":
                node.serve(pattern, lambda call: None)
            assert fallbacks(node) == [expected]


def test_fallback_is_restored_after_a_restart_of_the_agent(agent):
    with attach(agent.control, LONG) as node:
        node.serve("cmd:purge", lambda call: None, fallback=True)
        agent.crash()
        agent.start()
        until(lambda: fallbacks(node) == ["cmd:purge"])


@pytest.mark.parametrize("node", ["attached"], indirect=True)
@pytest.mark.usefixtures("offer")
def test_copy_of_the_shared_keys_does_not_deny_a_record(node, agent):
    assert [entry.key for entry in node.shared.list(ROUTES)] == [ROUTES + DRY]
    with attach(agent.control, 2) as reader:
        assert reader.shared.list("") == []
        assert reader.shared.get(ROUTES + DRY)["pattern"] == DRY
        agent.crash()
        assert reader.shared.list("") == []
        assert code_of(reader.shared.get, ROUTES + DRY) == "no_agent"
        assert code_of(reader.shared.list, ROUTES) == "no_agent"


@pytest.mark.parametrize("node", ["attached"], indirect=True)
@pytest.mark.usefixtures("offer")
def test_paused_agent_does_not_retire_after_its_client_gave_up(node, agent):
    with attach(agent.control, 2) as impatient:
        pause(agent.process)
        try:
            assert code_of(impatient.retire, DRY) == "no_agent"
        finally:
            agent.process.send_signal(signal.SIGCONT)
        # This takes the same connection, and a round trip to the other member.
        until(lambda: can_write(impatient))
    assert "retired" not in node.shared.get(ROUTES + DRY)


def can_write(node):
    try:
        node.shared.set("k", 1, wait=True)
    except Error:
        return False
    return True


def test_retirement_before_the_join_is_not_made(agent):
    agent.crash()
    agent.seed = free_address()
    agent.start()
    attach(agent.control, LONG).close()
    with attach(agent.control, 2) as node, pytest.raises(Error) as raised:
        node.retire(DRY)
    assert (raised.value.code, raised.value.not_run) == ("not_joined", True)
