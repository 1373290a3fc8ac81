"""The keyword arguments of `Node` and of calls, so that type checkers catch a misspelled one."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, TypedDict, Union

if TYPE_CHECKING:
    from ._serving import Call

# Seconds, or a string like "500ms".
Duration = Union[float, str, None]
File = Union[str, "os.PathLike[str]", None]
Texts = Union[str, Sequence[str], None]


class Settings(TypedDict, total=False):
    """The settings for `Node`; see `grapevine agent --help`.

    None selects a setting's default, except for `key_file` and `pin`, where it is an error.

    If a `GRAPEVINE_` variable asks for `seed`, `key_file`, `data_dir` or `pin`, you must pass that
    setting. To go without `seed` or `data_dir` anyway, pass `[]`.
    """

    name: str | None
    zone: str | None
    bind: str | None
    advertise: str | None
    interface: str | None
    seed: Texts
    data_dir: File | list[NoReturn]
    cluster: str | None
    key_file: str | os.PathLike[str]
    allow_plaintext: bool | None
    set: Mapping[str, Any] | Texts
    interval: Duration
    batch_period: Duration
    fanout: int | None
    grace: Duration
    max_datagram: int | None
    send_budget: int | None
    detector_threshold: float | None
    detector_tolerance: float | None
    detector_isolation: float | None
    limits_peers: int | None
    limits_keys: int | None
    limits_value_bytes: int | None
    limits_map_bytes: int | None
    limits_total_bytes: int | None
    limits_transfer_datagrams: int | None
    limits_events: int | None
    listen: str | None
    service_advertise: str | None
    listen_plain: str | None
    pin: str | Sequence[str]
    fallback: Texts
    client: Mapping[str, str] | Texts
    service_timeout: Duration
    service_prefer_zone: bool | None
    service_workers: int | None
    service_queue: int | None
    service_message_bytes: int | None
    service_buffered_bytes: int | None
    service_connections: int | None
    service_connect_timeout: Duration


class SendOptions(TypedDict, total=False):
    """The options for `tell_all` and `act_all`.

    custom: data that the handler and any nested calls receive as `Call.custom`.
    context: the incoming call whose transaction, custom data and deadline this call inherits.
        Inside a `serve` handler, it defaults to the call being handled.
    detached: gives the call its full timeout, even if `context` has less time left.
    prior: passes `context` on to the next best action.
    """

    custom: Mapping[str, Any] | None
    context: Call | None
    detached: bool
    prior: bool


class CallOptions(SendOptions, total=False):
    """The options that `act` takes in addition to `SendOptions`.

    idempotent: the action is safe to run twice, so the call fails over even after it was sent.
    shard: calls with the same value go to the same member.
    to: the name or address of the only member that may get the call.
    """

    idempotent: bool
    shard: str | int | None
    to: str | None
