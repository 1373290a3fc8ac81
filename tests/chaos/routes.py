"""Overlapping patterns, who serves them, and which of them is the right one for a call."""

from fnmatch import fnmatchcase

# These take the place of the pool in a call to `tax`.
COUNTRIES = ["de", "dj", "dk", "fr", "us"]
PIN = "chaos:*,pool:*"
PINNED_MEMBERS = ["asyncio", "agent-east"]
# This pattern is outside the pin, so only its own member may call it.
PRIVATE = "chaos:tax"
# Every worker serves this pattern, so a wrong answer is always close at hand.
GENERAL = "chaos:t*,pool:*"
# From the most specific pattern to the least. Each is on several members, to outlast a restart.
ROUTES = {
    # Each of these is in one zone only.
    "chaos:tax,pool:de": ["rust", "python-east", "node-east"],
    "chaos:tax,pool:dk": ["c", "node", "shell", "python-west"],
    # These are in both.
    "chaos:tax,pool:fr": ["seneca", "asyncio", "node-west"],
    "chaos:tax,pool:d*": ["rust", "python", "asyncio", "asyncio-east", "node-west"],
    PRIVATE: ["asyncio", "node-east", "python-east"],
}
# These must never run.
DECOYS = {
    # No message has a rate.
    "chaos:tax,pool:de,rate:low": ["python", "node-west"],
    "chaos:tax,pool:dj,rate:low": ["c", "python-east"],
    # This only wins if the matcher gives up on `chaos` at the dead end above.
    "pool:dj": ["node", "python-west"],
}


def served_by(worker):
    """Lists the general pattern first, so that a starting worker briefly serves nothing better."""
    servers = {**ROUTES, **DECOYS}
    own = [pattern for pattern in reversed(servers) if worker in servers[pattern]]
    return [GENERAL, *own]


def questions(worker):
    """Returns the calls that a worker makes in turn, as pairs of a country and a style."""
    # Seneca's own router loses the worker's glob behind its exact pattern, with or without us.
    countries = [it for it in COUNTRIES if (worker, it) != ("seneca", "us")]
    pairs = [(country, style) for style in ("plain", "shard") for country in countries]
    # For `us`, most members have no second pattern to pass the call on to.
    return pairs + [(country, "prior") for country in countries if country != "us"]


def matching(country):
    """Returns the patterns that match a call, with the most specific first."""
    message = {"chaos": "tax", "pool": country}
    return [pattern for pattern in [*ROUTES, GENERAL] if matches(pattern, message)]


def matches(pattern, message):
    pairs = (pair.split(":") for pair in pattern.split(","))
    return all(fnmatchcase(message[key], glob) for key, glob in pairs)
