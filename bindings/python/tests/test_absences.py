"""Closing an offer retires its pattern, whereas closing the node leaves it absent."""

import pytest
from conftest import LONG, until
from grapevine import Error

DRY = "cmd:purge,dry:true"


@pytest.fixture
def offer(node, other):
    other.serve("cmd:purge", lambda call: ["general"])
    offer = node.serve(DRY, lambda call: ["specific"])
    until(lambda: other.act(DRY) == ["specific"])
    return offer


@pytest.mark.parametrize("timeout", [0, LONG])
def test_closed_offer_is_retired(offer, other, timeout):
    offer.close(timeout)
    assert other.act(DRY) == ["general"]


def test_offer_of_a_closed_node_is_absent(offer, node, other):
    node.close()
    until(lambda: not any(DRY in service.patterns for service in other.services()))
    with pytest.raises(Error, match="grapevine retire") as raised:
        other.act(DRY)
    assert (raised.value.code, raised.value.not_run) == ("act_not_found", True)
    assert raised.value.details == {"absent": DRY}
