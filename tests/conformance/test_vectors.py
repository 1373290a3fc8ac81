"""Builds the test vectors in VECTORS.md from the text that describes them."""

import re
import unittest
from pathlib import Path

import msgpack

import wire
from state import DAY, MemberState, Table, record_hash
from wire import hash64, pack

VECTORS = Path(__file__).with_name("VECTORS.md").read_text("utf-8")

A = wire.parse_address("127.0.0.1:9000")
B = wire.parse_address("[2001:db8::1]:9001")
STARTED = 1_760_000_000_000
RECEIVER = wire.receiver_id(B, STARTED - 5000)
TOKEN = 0x11223344
SOFTWARE = (0x010203, 1, 1)
ENCRYPTED = wire.Encrypted("grapevine", bytes(range(32)))

LARGE_ID = (60_000, hash64(pack("x" * 59_997)))
ENTRIES = pack(
    ["a", pack("hello"), 2],
    ["b", pack(1), 1, 4000],
    ["c", None, 2],
    ["large", LARGE_ID[0], 1, None, LARGE_ID[1]],
)
DELTA = [A, 0, 0, ENTRIES, 6]
STATE_A = MemberState(wire.Record(A, STARTED, wire.ALIVE, *SOFTWARE, 6, 0, None))
STATE_A.apply(wire.Delta(*DELTA))
RECORD_A = [A, 0, wire.ALIVE, *SOFTWARE, 6, 0, STATE_A.record().sum]
RECORD_B = [B, -5000, 4 * 2 + wire.ALIVE, *SOFTWARE, 300, 12, None]
HASH_A = record_hash(STATE_A.record())
HASH_B = record_hash(wire.Record(*RECORD_B)._replace(generation=STARTED - 5000))

MODE = pack([wire.VALUE, STARTED * 1000, 0, "web-1", 4, pack("fast")])
OLD = pack([wire.TOMBSTONE, STARTED * 1000, 0, "web-1", 365 * DAY])
ITEMS = pack(["mode", MODE, 4000], ["old", OLD, None])
TABLE = Table()
TABLE.merge(ITEMS)
PAGE = pack(1, TABLE.changes, pack(*TABLE.differences(None, None, [1])))
PAGE_ID = (len(PAGE), hash64(PAGE))


class Vectors(unittest.TestCase):
    def test_datagrams(self):
        self.check(r"```hex ([^\n]+)\n([^`]+)```", datagrams())

    def test_tables(self):
        examples = {**hashes(), **ring_positions(), **items(), **shared_keys(), **files()}
        self.check(r"\| (.+) \| `([0-9a-f ]+)` \|", examples)

    def check(self, pattern, ours):
        theirs = dict(re.findall(pattern, VECTORS))
        self.assertCountEqual(ours, theirs)
        for name, value in ours.items():
            with self.subTest(name):
                expected = bytes.fromhex(theirs[name])
                if isinstance(value, int):
                    expected = int.from_bytes(expected, "big")
                self.assertEqual(value, expected)


def datagrams():
    records = pack(RECORD_A, RECORD_B)
    parts = pack(A, None, B, pack(RECORD_A), None, HASH_B)
    ranges = pack(1000, 1500, 59_000, 1000)
    messages = {
        "heartbeat": wire.Heartbeat(7, wire.ALIVE, (HASH_A + HASH_B) % 2**64, 0),
        "probe": wire.Probe(B),
        "report": wire.Report(B, 12, 1500),
        "rumor": wire.Rumor(3, 0, pack(300, 40), records, pack(DELTA)),
        "records": wire.Records(records),
        "compare": wire.Compare(4, wire.parse_address("10.0.0.1:1"), parts),
        "digest": wire.Digests(9, 32, 1400, 1, 0, pack(B, -5000, 299, 12, 0)),
        "delta": wire.Deltas(9, 0, wire.COMPLETE, pack(DELTA)),
        "fetch": wire.Fetch(10, 32, 1400, 1, A, STARTED, "large", *LARGE_ID, 5, ranges),
        "piece": wire.Piece(10, 2, wire.MORE, *LARGE_ID, 6, None, 59_000, b"\1\2\3"),
        "retry": wire.Retry(9, 0),
        "ping": wire.Ping(5, 1),
        "departures": wire.Departures(pack([A, -5000, 1, 9, 1500])),
        "zone": wire.Records(pack([*RECORD_A, "eu-west-1a"])),
        "shared": wire.Rumor(4, 0, b"", b"", b"", ITEMS),
        "handover": wire.Handover(0, TABLE.changes, TABLE.sum()),
        "pull": wire.Pull(11, 32, 1400, 1, query_for_differences(buckets=1)),
        "page": wire.Piece(11, 0, wire.COMPLETE, *PAGE_ID, 0, None, 0, PAGE),
        "receipt": wire.Receipt(0, 2, 0),
    }
    plaintext = wire.Plaintext("grapevine")
    sealed = {name: plaintext.seal(body("grapevine", each)) for name, each in messages.items()}
    nonce = bytes(range(0x40, 0x58))
    return {**sealed, "encrypted digest": ENCRYPTED.seal(body("", messages["digest"]), nonce)}


def body(cluster, message):
    header = wire.Header(wire.KINDS[type(message)], cluster, A, STARTED, RECEIVER, None, TOKEN)
    fields = list(message)
    for _ in message._field_defaults:
        if not fields[-1]:
            fields.pop()
    return pack(*header, *fields)


def query_for_differences(buckets):
    return pack(wire.DIFFERENCES, 0, None, None, *TABLE.bucket_sums(buckets))


def hashes():
    examples = {
        "The hash of the bytes `abc`": hash64(b"abc"),
        "`receiver` for B": RECEIVER,
        "`receiver` for the seed `Gossip.example:9000`": wire.seed_id("Gossip.example:9000"),
        "A's map checksum": STATE_A.record().sum,
        "A's record hash": HASH_A,
        "B's record hash": HASH_B,
    }
    key = b"user/17"
    for name in ("web-1", "zürich", "[2001:db8::1]:9001"):
        examples[f"The weight of `{name}` for `user/17`"] = hash64(len(key), key, name.encode())
    return examples


def ring_positions():
    examples = {}
    for ring in range(4):
        upper = hash64(b"eu-west-1a" if ring in (1, 2) else A, key=ring) >> 32
        examples[f"A on ring {ring}"] = upper << 32 | hash64(A, key=ring) % 2**32
        examples[f"B on ring {ring}"] = hash64(B, key=ring)
    return examples


def items():
    owner = int.from_bytes(A, "big") ^ int.from_bytes(wire.parse_address("127.0.0.2:9001"), "big")
    extended = [*RECORD_A, None, 1.5, {"a": [1]}]
    keyring = {"keys": [ENCRYPTED.key_id.hex()], "encryption": "require"}
    return {
        "`k` = 1, in an update that continues": pack(wire.Entry("k", pack(1), flags=1)),
        "`k` has expired by the sender's clock": pack(["k", True, 1, 0]),
        "The owner's tombstone for the expired `k`": pack(["k", True]),
        "The delta": pack(wire.Delta(owner, 0, 6, b"", span=2, gc_version=8, ahead=3)[:-1]),
        "A's record with two unknown fields": msgpack.packb(extended, use_single_float=True),
        "The message": pack([0, 0x11223344, 2, 1500, "news", pack("hi")]),
        "The count after it": b"\x93" + pack(1, 0x11223344) + b"\xcf" + (3).to_bytes(8, "big"),
        "`grapevine/keyring` with the key above": pack(keyring),
    }


def shared_keys():
    expired = Table()
    expired.merge(pack(["mode", MODE, 0]))
    expired.expire()
    rest_of_page = pack(wire.REST_OF_PAGE, *PAGE_ID, 20, len(PAGE) - 20)
    examples = {
        "The table sum": TABLE.sum(),
        "The record of `mode` once it has expired": expired.entries["mode"].encoded,
        "A deletion with `seen` and a note": pack(
            [wire.TOMBSTONE, STARTED * 1000, 0, "web-1", 4, STARTED * 1000 - 1, "ann"]
        ),
        "A query for differences, with five sums": query_for_differences(buckets=5),
        "A query for both keys": pack(wire.KEYS, "mode", "old"),
        "A query for the page above, from byte 20": rest_of_page,
    }
    for key, entry in TABLE.entries.items():
        examples[f"The record of `{key}`"] = entry.encoded
        examples[f"The record hash of `{key}`"] = entry.hash
        examples[f"The bucket of `{key}`"] = entry.bucket(128)
    return examples


def files():
    second_item = ITEMS.index(b"\x93\xa3old")
    return {
        "The file `peers`": file_of([b"[2001:db8::1]:9001 web-2\n"], room=0),
        "The file `shared-keys`": file_of([ITEMS[:second_item], ITEMS[second_item:]], room=8),
    }


def file_of(bodies, room):
    def u64(number):
        return number.to_bytes(8, "big")

    def checked(fields, previous=b""):
        return fields + u64(hash64(previous + fields))

    snapshot_end = 63 + 24 + len(bodies[0])
    end = snapshot_end + sum(24 + len(body) for body in bodies[1:])
    header = checked(b"GVDD\x01\x09grapevine" + u64(end + room))
    frames = b""
    for body in bodies:
        frames += checked(u64(len(body)) + u64(STARTED) + body, (header + frames)[-8:])
    return header + checked(u64(end)) + checked(u64(snapshot_end)) + frames + bytes(room)
