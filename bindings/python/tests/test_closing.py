"""Closing a node reports a shared write that it has lost."""

import asyncio

import pytest
from conftest import LONG, code_of
from grapevine import Node


@pytest.fixture
def writer(other: Node) -> Node:
    """A node with a write that its only peer will never receive."""
    node = Node(seed=other.addr, interval=0.1)
    node.wait_joined(LONG)
    other.stop()
    node.shared["mode"] = "read-only"
    return node


def run_block(node: Node, is_async: bool, error: "BaseException | None" = None) -> None:
    def body() -> None:
        if error:
            raise error

    async def block() -> None:
        async with node:
            body()

    if is_async:
        asyncio.run(block())
    else:
        with node:
            body()


def test_close_fails_once(writer: Node) -> None:
    assert code_of(writer.close) == "not_replicated"
    writer.close()


def test_block_does_not_repeat_the_error_of_leave(writer: Node) -> None:
    with writer:
        assert code_of(writer.leave, 0.05) == "not_replicated"


@pytest.mark.parametrize("is_async", [False, True])
def test_block_fails(writer: Node, is_async: bool) -> None:
    assert code_of(run_block, writer, is_async) == "not_replicated"


def test_block_that_exits_with_success_fails(writer: Node) -> None:
    assert code_of(run_block, writer, False, SystemExit(0)) == "not_replicated"


@pytest.mark.parametrize("is_async", [False, True])
def test_exception_under_way_is_kept(
    writer: Node, is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(KeyError):
        run_block(writer, is_async, KeyError())
    assert "not_replicated" in caplog.text
