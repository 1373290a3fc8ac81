"""The format of a datagram: an envelope around a header and one message."""

import hmac
import ipaddress
import os
from collections import namedtuple

import msgpack
from nacl.exceptions import CryptoError
from nacl.secret import Aead
from siphash24 import siphash13

Header = namedtuple("Header", "kind cluster sender generation receiver echo token")

# Messages. `defaults` are the values of trailing fields that a sender may omit.
Heartbeat = namedtuple("Heartbeat", "counter status fingerprint flags table_sum", defaults=[0])
Probe = namedtuple("Probe", "member")
Report = namedtuple("Report", "member counter age")
Rumor = namedtuple("Rumor", "id flags acks records deltas shared departures", defaults=[b"", b""])
Records = namedtuple("Records", "records")
Compare = namedtuple("Compare", "id start parts table_sum", defaults=[0])
Digests = namedtuple("Digests", "id datagrams size pace flags digests")
Deltas = namedtuple("Deltas", "id sequence end deltas referral", defaults=[b""])
Fetch = namedtuple(
    "Fetch", "id datagrams size pace owner generation key value_size value_hash after ranges"
)
Piece = namedtuple("Piece", "id sequence end value_size value_hash version ttl offset bytes")
Retry = namedtuple("Retry", "id seed")
Ping = namedtuple("Ping", "id flags")
Pull = namedtuple("Pull", "id datagrams size pace query")
Handover = namedtuple("Handover", "since changes table_sum")
Receipt = namedtuple("Receipt", "since changes leaving")
Departures = namedtuple("Departures", "departures")

MESSAGES = {
    1: Heartbeat, 2: Probe, 3: Report, 4: Rumor, 5: Records, 6: Compare, 7: Digests, 8: Deltas,
    9: Fetch, 10: Piece, 11: Retry, 12: Ping, 13: Pull, 14: Handover, 15: Receipt, 16: Departures,
}
KINDS = {message: kind for kind, message in MESSAGES.items()}
REQUESTS = (Compare, Digests, Fetch, Pull)

# Items that are encoded as arrays.
Record = namedtuple(
    "Record",
    "member generation status software protocol_min protocol_max max_version gc_version sum zone",
    defaults=[None],
)
Delta = namedtuple(
    "Delta", "owner generation start entries span gc_version ahead flags", defaults=[1, 0, 0, 0]
)
Entry = namedtuple("Entry", "key content step ttl hash flags", defaults=[1, None, None, None])
SharedRecord = namedtuple("SharedRecord", "type timestamp lead writer keep value", defaults=[None])

ALIVE, FAILED, LEFT, FORGOTTEN = range(4)  # a status, modulo 4
MORE, COMPLETE, LIMIT_REACHED, WAITING = range(4)  # the `end` of a response
OMITS_TRANSIENT, RARE = 1, 2  # the flags of a delta
SNAPSHOT, LASTING_ONLY = 1, 2  # the flags of a digest
DIFFERENCES, KEYS, REST_OF_PAGE = range(3)  # the type of a pull's query
VALUE, TOMBSTONE = range(2)  # the type of a shared record


def pack(*fields):
    """Encode fields that follow one another, or the items of a sequence."""
    return b"".join(msgpack.packb(field) for field in fields)


def unpack(data):
    unpacker = msgpack.Unpacker(strict_map_key=False)
    unpacker.feed(data)
    return list(unpacker)


def read(layout, fields):
    """Name the fields, skipping any that a later version has added."""
    return layout(*fields[: len(layout._fields)])


def read_all(layout, sequence):
    return [read(layout, fields) for fields in unpack(sequence)]


def read_deltas(sequence):
    """Like `read_all`, but expand the owners that are relative to the previous one."""
    deltas = []
    for delta in read_all(Delta, sequence):
        if isinstance(delta.owner, int):
            previous = deltas[-1].owner
            owner = int.from_bytes(previous, "big") ^ delta.owner
            delta = delta._replace(owner=owner.to_bytes(len(previous), "big"))
        deltas.append(delta)
    return deltas


def gap_of(request):
    """The seconds that a request asks us to leave between the datagrams of its response."""
    return (request.pace >> 1) % 2**20 / 10**6


def groups(fields, size):
    """Split a sequence whose items aren't arrays, but `size` fields in a row."""
    return [fields[start : start + size] for start in range(0, len(fields), size)]


def decode(body):
    """Return the header and the message, which is None if its kind is unknown."""
    fields = unpack(body)
    header = read(Header, fields)
    if header.kind not in MESSAGES:
        return header, None
    return header, read(MESSAGES[header.kind], fields[len(header) :])


def hash64(*parts, key=0):
    data = b"".join(part.to_bytes(8, "little") if isinstance(part, int) else part for part in parts)
    return int.from_bytes(siphash13(data, key=key.to_bytes(16, "little")).digest(), "little")


def hash32(*parts):
    return hash64(*parts) % 2**32


def seed_id(seed):
    return hash32(seed.lower().encode()) or 1


def receiver_id(address, generation):
    return hash32(address, generation) or 1


def parse_address(text):
    host, port = text.rsplit(":", 1)
    return ipaddress.ip_address(host.strip("[]")).packed + int(port).to_bytes(2, "big")


def format_address(host, port):
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def host_and_port(address):
    return str(ipaddress.ip_address(address[:-2])), int.from_bytes(address[-2:], "big")


def derive(key, info):
    """HKDF with SHA-256 and no salt, for 32 bytes of output."""
    return hmac.digest(hmac.digest(bytes(32), key, "sha256"), info + b"\x01", "sha256")


class Plaintext:
    """The envelope with a checksum. `open` returns None for an invalid datagram."""

    def __init__(self, cluster):
        self.cluster_in_header = cluster

    def seal(self, body):
        datagram = b"GV\x01\x00" + body
        return datagram + hash32(datagram).to_bytes(4, "big")

    def open(self, datagram):
        body = datagram[4:-4]
        return body if self.seal(body) == datagram else None


class Encrypted:
    """The envelope with XChaCha20-Poly1305. `open` returns None for an invalid datagram."""

    cluster_in_header = ""

    def __init__(self, cluster, key):
        self.cipher = Aead(derive(key, b"grapevine 1 datagrams"))
        self.key_id = derive(key, b"grapevine 1 key id")[:4]
        self.prefix = b"GV\x01" + bytes([self.key_id[0] or 1])
        self.cluster = cluster.encode()

    def seal(self, body, nonce=None):
        nonce = nonce or os.urandom(24)
        encrypted = self.cipher.encrypt(body, self.prefix + self.cluster, nonce)
        return self.prefix + nonce + encrypted.ciphertext

    def open(self, datagram):
        try:
            return self.cipher.decrypt(datagram[28:], datagram[:4] + self.cluster, datagram[4:28])
        except CryptoError:
            return None
