"""Empty security settings, other users of the host, and later agents."""

import os
import pathlib

import pytest
from conftest import LONG, code_of

from grapevine import Error, Node, _link, attach


def test_empty_security_settings_are_refused():
    for pin in None, "", [""], [None], "role:":
        assert code_of(Node, listen="127.0.0.1:0", pin=pin) == "config"


def test_pin_has_to_be_text():
    with pytest.raises(Error, match="as a string"):
        Node(listen="127.0.0.1:0", pin={"role": "api"})


def test_default_directory_has_to_be_private(agent):
    folder = pathlib.Path(agent.control).with_name(f"grapevine-{os.getuid()}")
    folder.mkdir(0o700)
    (folder / "s").symlink_to(agent.control)
    attach(folder / "s", LONG).close()
    folder.chmod(0o777)
    assert code_of(attach, folder / "s", 0.2) == "no_agent"


def test_unknown_events_are_skipped(agent, monkeypatch):
    receive = _link.Link._receive

    def from_later_agent(link, line, connection):
        receive(link, b'{"event":"lease_renewed"}', connection)
        receive(link, line, connection)

    monkeypatch.setattr(_link.Link, "_receive", from_later_agent)
    with attach(agent.control, LONG) as node:
        messages = node.topic("t").subscribe()
        node.topic("t").publish(1)
        node.shared["k"] = 2
        node.serve("cmd:get", lambda call: [node.shared["k"]])
        assert messages.next(LONG).value == 1 and node.act("cmd:get") == [2]
        assert node.shared.watch().next(LONG)[1].value == 2
