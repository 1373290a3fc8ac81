"""What members replicate: a record and a map for each member, and one table of shared keys."""

import time
from dataclasses import dataclass, field

import wire
from wire import hash32, hash64, pack, unpack

LARGE_VALUE = 800  # bytes; above this, we send the value ID and let the receiver fetch it
MAX_SKEW = 600_000_000  # microseconds
PERMANENT = 2**31  # the flag in `keep`
DAY = 24 * 3600
TRANSIENT_TTL = 60_000  # milliseconds


def deadline_after(ttl):
    return None if ttl is None else time.monotonic() + ttl / 1000


def ttl_until(deadline):
    return None if deadline is None else max(0, round((deadline - time.monotonic()) * 1000))


def tombstone_ttl(keep):
    return (keep % PERMANENT + 60) * 1000


def is_transient(key):
    return key.startswith("grapevine/message/") and key != "grapevine/message/count"


def record_hash(record):
    """One member's share of the fingerprint. The record's generation must be absolute."""
    identity = (record.member, record.generation, record.status)
    checksum = 2**32 if record.sum is None else record.sum
    upper = hash32(*identity, record.max_version, record.gc_version, checksum)
    return upper << 32 | hash32(*identity)


@dataclass
class MapEntry:
    version: int
    content: object  # a value, the size of a value to fetch, None if deleted, or True if expired
    deadline: float = None
    value_hash: int = None
    update_continues: bool = False
    written: float = field(default_factory=time.monotonic)

    def has_value(self):
        return isinstance(self.content, bytes) and ttl_until(self.deadline) != 0

    def is_tombstone(self):
        return self.content is None or (self.content is True and self.deadline is None)

    def needs_fetch(self):
        return type(self.content) is int and ttl_until(self.deadline) != 0

    def to_wire(self, key, step):
        ttl = ttl_until(self.deadline)
        flags = int(self.update_continues)
        if ttl == 0:
            return wire.Entry(key, True, step, ttl, None, flags)
        if self.has_value() and len(key.encode() + self.content) > LARGE_VALUE:
            return wire.Entry(key, len(self.content), step, ttl, hash64(self.content), flags)
        return wire.Entry(key, self.content, step, ttl, self.value_hash, flags)

    def hash(self, key):
        if is_transient(key):
            return 0
        prefix = (self.version, key.encode(), b"\xff")
        if self.is_tombstone():
            return hash64(*prefix, b"\x00")
        if self.deadline is not None:
            return hash64(*prefix, b"\x02")
        return hash64(*prefix, b"\x01", self.value_hash or hash64(self.content))


class MemberState:
    """One generation of a member, with our copy of its map."""

    def __init__(self, record):
        self.first_record = record
        self.address = record.member
        self.generation = record.generation
        self.status = record.status
        self.entries = {}
        self.max_version = 1 if record.max_version == 1 else 0  # version 1 is the empty map
        self.gc_version = 0
        self.owner_version = 1
        self.omitted_up_to = 0  # we may lack transient entries up to this version

    def is_alive(self):
        return self.status % 4 == wire.ALIVE

    def is_complete(self):
        return self.max_version >= self.owner_version

    def record(self):
        checksum = sum(entry.hash(key) for key, entry in self.entries.items()) % 2**32
        return self.first_record._replace(
            status=self.status,
            max_version=self.max_version,
            gc_version=self.gc_version,
            sum=checksum if self.is_complete() else None,
        )

    def get(self, key):
        entry = self.entries.get(key)
        return unpack(entry.content)[0] if entry and entry.has_value() else None

    def answer_digest(self, generation, max_version, gc_version, lasting_only):
        """Follow the table in "Answering a digest"."""
        if self.max_version < self.gc_version or generation > self.generation:
            return []
        if generation < self.generation:
            return self.deltas_after(0, 0, lasting_only)
        if max(max_version, self.max_version) < gc_version:
            return []
        if max(max_version, gc_version) < self.gc_version:
            return self.deltas_after(0, 0, lasting_only)
        return self.deltas_after(max_version, gc_version, lasting_only)

    def deltas_after(self, start, their_gc_version=0, lasting_only=False):
        """One delta for each entry or atomic update, so that each fits in a datagram."""
        gc_version = max(self.gc_version, their_gc_version)
        keys = {
            entry.version: key
            for key, entry in self.entries.items()
            if not is_transient(key) or not (lasting_only or ttl_until(entry.deadline) == 0)
        }
        entries = b""
        previous = start
        for version in range(start + 1, self.max_version + 1):
            if version in keys:
                entry = self.entries[keys[version]]
                entries += pack(entry.to_wire(keys[version], step=version - previous))
                previous = version
                if entry.update_continues and version + 1 in keys:
                    continue
            if entries or version == self.max_version:
                ahead = max(self.owner_version, self.max_version) - version
                versions = (version - start, gc_version, ahead)
                flags = wire.OMITS_TRANSIENT if lasting_only or start < self.omitted_up_to else 0
                yield wire.Delta(self.address, self.generation, start, entries, *versions, flags)
                entries = b""
                start = version

    def merge(self, record):
        self.status = max(self.status, record.status)
        self.owner_version = max(self.owner_version, record.max_version)
        self.drop_tombstones(record.gc_version)

    def apply(self, delta):
        """Follow the steps of "Applying a delta"."""
        end = delta.start + delta.span
        self.owner_version = max(self.owner_version, end + delta.ahead)
        if max(self.max_version, self.gc_version) < delta.gc_version:  # a full transfer
            self.entries.clear()
            self.max_version = 0
            self.gc_version = delta.gc_version
        outdated = max(self.max_version, end, delta.gc_version) < self.gc_version
        if outdated or delta.start > self.max_version:
            return
        self.drop_tombstones(delta.gc_version)
        if delta.flags & wire.OMITS_TRANSIENT and end > self.max_version:
            self.omitted_up_to = end
        version = delta.start
        for entry in wire.read_all(wire.Entry, delta.entries):
            version += entry.step
            is_value = entry.content is not None and entry.content is not True
            is_brief = entry.ttl is not None and entry.ttl <= TRANSIENT_TTL
            if is_transient(entry.key) and is_value and not is_brief:
                continue
            if version > self.max_version:
                continues = bool((entry.flags or 0) & 1)
                self.entries[entry.key] = MapEntry(
                    version, entry.content, deadline_after(entry.ttl), entry.hash, continues
                )
        self.max_version = max(self.max_version, end)

    def drop_expired_transient(self):
        for key, entry in list(self.entries.items()):
            if is_transient(key) and ttl_until(entry.deadline) == 0:
                del self.entries[key]

    def drop_tombstones(self, gc_version):
        if self.gc_version < gc_version <= self.max_version:
            self.gc_version = gc_version
            for key, entry in list(self.entries.items()):
                if entry.is_tombstone() and entry.version <= gc_version:
                    del self.entries[key]


class SharedEntry:
    """A shared record, which has to be kept byte for byte, with its key and TTL."""

    def __init__(self, key, encoded, ttl):
        self.key = key
        self.encoded = encoded
        self.deadline = deadline_after(ttl)
        self.record = wire.read(wire.SharedRecord, unpack(encoded)[0])
        self.hash = hash64(key.encode(), b"\xff", encoded)

    def has_value(self):
        return self.record.type == wire.VALUE

    def rank(self):
        _, timestamp, lead, writer, keep, _ = self.record
        write = timestamp, -lead, writer.encode()
        guess = keep >> 32
        return write, guess == 0, guess, not self.has_value(), keep, self.hash

    def is_permanent(self):
        return bool(self.record.keep & PERMANENT) or (self.has_value() and self.deadline is None)

    def as_permanent(self):
        fields = list(unpack(self.encoded)[0])
        fields[4] |= PERMANENT
        return SharedEntry(self.key, pack(fields), ttl_until(self.deadline))

    def keep_for_deletion(self):
        return self.record.keep % PERMANENT | (PERMANENT if self.is_permanent() else 0)

    def bucket(self, count):
        return hash64(self.key.encode()) % 128 % count

    def item(self):
        return [self.key, self.encoded, ttl_until(self.deadline)]

    def announcement(self):
        return [self.key, self.record.timestamp, self.hash]


class Table:
    """The greatest record that we have seen for each shared key."""

    def __init__(self):
        self.entries = {}
        self.changes = 0

    def get(self, key):
        entry = self.entries.get(key)
        return unpack(entry.record.value)[0] if entry and entry.has_value() else None

    def write(self, key, value, writer):
        """Store an encoded value, or a tombstone for None, and return the new entry."""
        timestamp = written = time.time_ns() // 1000
        if key in self.entries:
            old = self.entries[key].record
            old_written = old.timestamp - old.lead
            if old_written - written < 1000:
                written = max(written, old_written + 1)
            wins_by_lead = old_written < written < old.timestamp - MAX_SKEW
            timestamp = max(written, old.timestamp if wins_by_lead else old.timestamp + 1)
        ttl = None
        if value is None:
            keep = self.entries[key].keep_for_deletion() if key in self.entries else 10 * DAY
            ttl = tombstone_ttl(keep)
            record = [wire.TOMBSTONE, timestamp, timestamp - written, writer, keep]
        else:
            record = [wire.VALUE, timestamp, timestamp - written, writer, 0, value]
        self.store(SharedEntry(key, pack(record), ttl))
        return self.entries[key]

    def store(self, entry):
        known = self.entries.get(entry.key)
        if known is None or entry.rank() > known.rank():
            if known and known.is_permanent() and not entry.is_permanent():
                entry = entry.as_permanent()
            self.entries[entry.key] = entry
            self.changes += 1

    def merge(self, items):
        """Store the records among these items, and return the announced keys that we need."""
        needed = []
        for item in unpack(items):
            if isinstance(item[1], bytes):
                self.store(SharedEntry(*item[:3]))
                continue
            key, timestamp, announced_hash = item[:3]
            known = self.entries.get(key)
            if not known or (known.hash != announced_hash and known.record.timestamp <= timestamp):
                needed.append(key)
        return sorted(needed)

    def expire(self):
        for entry in list(self.entries.values()):
            if entry.has_value() and ttl_until(entry.deadline) == 0:
                _, timestamp, lead, writer, keep, _ = entry.record
                tombstone = pack([wire.TOMBSTONE, timestamp, lead, writer, keep])
                self.store(SharedEntry(entry.key, tombstone, tombstone_ttl(keep)))

    def sum(self):
        return sum(entry.hash for entry in self.entries.values()) % 2**64

    def between(self, after, until):
        """The entries with keys above `after`, up to and including `until`, in order."""
        for key, entry in sorted(self.entries.items()):
            if (after is None or key > after) and (until is None or key <= until):
                yield entry

    def bucket_sums(self, count, after=None, until=None):
        sums = [0] * count
        for entry in self.between(after, until):
            sums[entry.bucket(count)] += entry.hash
        return [total % 2**32 for total in sums]

    def differences(self, after, until, their_sums):
        """The items that answer a query of type 0."""
        our_sums = self.bucket_sums(len(their_sums), after, until)
        for entry in self.between(after, until):
            bucket = entry.bucket(len(their_sums))
            if their_sums[bucket] != our_sums[bucket]:
                yield entry.announcement() if their_sums[bucket] else entry.item()
