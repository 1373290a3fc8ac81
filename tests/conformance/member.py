"""A small member of a Grapevine cluster. README.md lists what it leaves out."""

import heapq
import itertools
import os
import select
import socket
import time
from collections import namedtuple

import wire
from state import MapEntry, MemberState, Table, deadline_after, record_hash, ttl_until
from wire import groups, hash32, hash64, pack, unpack

JOINING, PROBE_REPLY = 1, 2  # the flags of a heartbeat
PAGE_COMPLETE, PAGE_JOINING = 1, 2  # the flags of a page
RESPONSE_LIMITS = (16, 1152, 0)  # the `datagrams`, `size` and `pace` of our requests
OVERHEAD = 200  # enough bytes for the envelope, the header and the fixed fields of a piece
NO_SUBSTITUTE = 2**64 - 1  # the `after` of a fetch that accepts no other value
BUCKETS = 8
ROUTINE_WITHIN = 10  # seconds; any other write to a key is a rare change
FAREWELL = 1  # the ID of the only rumor for which we want acks

# A request that awaits its response, with the bytes of the value or page that have arrived.
Pending = namedtuple("Pending", "request received")


class Member:
    """Call `poll` in a loop to keep the member running."""

    def __init__(self, name, host="127.0.0.1", cluster="grapevine", key=None, interval=1.0):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.socket = socket.socket(family, socket.SOCK_DGRAM)
        self.socket.bind((host, 0))
        self.address = wire.format_address(host, self.socket.getsockname()[1])
        self.envelope = wire.Encrypted(cluster, key) if key else wire.Plaintext(cluster)
        self.name = name
        self.interval = interval
        self.next_tick = 0

        record = wire.Record(
            member=wire.parse_address(self.address), generation=time.time_ns() // 10**6,
            status=wire.ALIVE, software=0, protocol_min=1, protocol_max=1,
            max_version=1, gc_version=0, sum=0,
        )
        self.me = MemberState(record)
        self.members = {self.me.address: self.me}
        self.table = Table()

        self.seed_id = wire.seed_id(self.address)  # without a seed, we are our own
        self.seed = None  # set until we have joined
        self.has_compared_tables = False
        self.generations = {}  # address -> its latest generation, even if it isn't a member yet
        self.echoes = {}  # address -> the token that it has issued to us
        self.validated = set()  # the addresses that have echoed our token
        self.token_secret = os.urandom(16)
        self.heartbeat_counter = itertools.count(1)
        self.request_ids = itertools.count(1)
        self.pending = {}  # request ID -> Pending
        self.paced = []  # a heap of (when it is due, receiver, request ID, sequence, message)
        self.answered = set()  # (sender, generation, request ID)
        self.pages = {}  # hash -> a page that we have served
        self.farewell_acks = set()

        self.set("grapevine/name", name)
        if key:
            key_ids = [self.envelope.key_id.hex()]
            self.set("grapevine/keyring", {"keys": key_ids, "encryption": "require"})

    # What an application calls

    def poll(self, timeout=0.01):
        if time.monotonic() >= self.next_tick:
            self.next_tick = time.monotonic() + self.interval
            self.tick()
        while select.select([self.socket], [], [], timeout)[0]:
            timeout = 0
            if body := self.envelope.open(self.socket.recv(65536)):
                self.receive(*wire.decode(body))
        while self.paced and self.paced[0][0] <= time.monotonic():
            _, to, _, _, message = heapq.heappop(self.paced)
            self.send(to, message)

    def join(self, seed):
        self.seed = wire.parse_address(seed)
        self.seed_id = wire.seed_id(seed)

    def has_joined(self):
        return self.seed is None

    def get(self, address, key):
        member = self.members.get(wire.parse_address(address))
        return member.get(key) if member else None

    def set(self, key, value, ttl=None):
        self.write(key, pack(value), ttl)

    def delete(self, key):
        self.write(key, None)

    def set_shared(self, key, value):
        self.spread_shared(self.table.write(key, pack(value), self.name))

    def delete_shared(self, key):
        self.spread_shared(self.table.write(key, None, self.name))

    def leave(self):
        self.me.status += wire.LEFT

    def has_left(self):
        return not self.me.is_alive() and len(self.farewell_acks) >= min(3, len(self.peers()))

    # Once per interval. This also repairs whatever was lost, so requests need no timeouts.

    def tick(self):
        if not self.me.is_alive():
            self.spread(FAREWELL, records=self.encode_records([self.me]))
            return
        if self.seed in self.members:
            self.send(self.seed, wire.Probe(self.seed))
        elif self.seed:
            self.compare(self.seed)
        self.table.expire()
        for member in self.members.values():
            member.drop_expired_transient()
        for key, entry in list(self.me.entries.items()):
            if ttl_until(entry.deadline) == 0:
                self.write(key, True)
        for observer in self.observers():
            self.heartbeat(observer.address)
        for peer in self.peers():
            self.request_missing(peer)

    # Headers, admission and requests

    def token_for(self, address):
        return hash32(self.token_secret, address) or 1

    def send(self, to, message):
        self.send_fields(to, wire.KINDS[type(message)], message)

    def send_fields(self, to, kind, fields):
        receiver = wire.receiver_id(to, self.generations[to]) if to in self.generations else 0
        sender = (self.envelope.cluster_in_header, self.me.address, self.me.generation)
        header = wire.Header(kind, *sender, receiver, self.echoes.get(to), self.token_for(to))
        self.socket.sendto(self.envelope.seal(pack(*header, *fields)), wire.host_and_port(to))

    def receive(self, header, message):
        if message is not None and self.admit(header, message):
            handler = getattr(self, "on_" + type(message).__name__.lower(), None)
            if handler:
                handler(header, message)

    def admit(self, header, message):
        sender = header.sender
        if header.cluster != self.envelope.cluster_in_header or sender == self.me.address:
            return False
        if header.generation < self.generations.get(sender, 0):
            return False
        self.generations[sender] = header.generation
        if header.token:
            self.echoes[sender] = header.token
        if header.echo == self.token_for(sender):
            self.validated.add(sender)

        known = self.find(sender, header.generation) is not None
        is_request = isinstance(message, wire.REQUESTS)
        retry = wire.Retry(message.id if is_request else 0, seed=0)
        if header.receiver != wire.receiver_id(self.me.address, self.me.generation):
            expects_retry = is_request or isinstance(message, (wire.Heartbeat, wire.Probe))
            if expects_retry and (known or header.receiver in (0, self.seed_id)):
                self.send(sender, retry)
            return False
        brings_news = isinstance(message, (wire.Rumor, wire.Records, wire.Handover))
        needs_token = is_request or (brings_news and not known)
        if needs_token and header.echo != self.token_for(sender):
            self.send(sender, retry)
            return False
        if is_request:
            if (sender, header.generation, message.id) in self.answered:
                return False
            self.answered.add((sender, header.generation, message.id))
        return True

    def request(self, to, request, received=b""):
        """Send a request with a new ID."""
        request = request._replace(id=next(self.request_ids))
        self.pending[request.id] = Pending(request, bytearray(received))
        self.pending.pop(request.id - 256, None)
        self.send(to, request)

    def respond(self, to, request, layout, contents):
        """Send a delta or piece message for each of `contents`, within the request's limits."""
        now = time.monotonic()
        for sequence, fields in enumerate(contents[: request.datagrams]):
            end = wire.MORE
            if sequence + 1 == len(contents):
                end = wire.COMPLETE
            elif sequence + 1 == request.datagrams:
                end = wire.LIMIT_REACHED
            due = now + sequence * wire.gap_of(request)
            message = layout(request.id, sequence, end, *fields)
            heapq.heappush(self.paced, (due, to, request.id, sequence, message))

    def on_retry(self, header, retry):
        pending = self.pending.pop(retry.id, None)
        if pending and not isinstance(pending.request, wire.Compare):
            self.request(header.sender, *pending)
        elif pending or retry.id == 0:
            self.compare(header.sender)

    # Inside a sequence, a generation is relative to the generation in the header.

    def relative(self, generation):
        return (generation - self.me.generation + 2**63) % 2**64 - 2**63

    @staticmethod
    def absolute(header, generation):
        return (header.generation + generation) % 2**64

    # Membership

    def find(self, address, generation):
        member = self.members.get(address)
        return member if member and member.generation == generation else None

    def live_members(self):
        return [member for _, member in sorted(self.members.items()) if member.is_alive()]

    def peers(self):
        return [member for member in self.live_members() if member is not self.me]

    def fingerprint(self):
        return sum(record_hash(member.record()) for member in self.live_members()) % 2**64

    def encode_records(self, members):
        return pack(*(m.record()._replace(generation=self.relative(m.generation)) for m in members))

    def compare(self, to):
        """Send a comparison with a single part, which covers all addresses."""
        records = self.encode_records(self.live_members())
        content = records if to in self.validated else self.fingerprint()
        self.request(to, wire.Compare(None, None, pack(None, content), self.table.sum()))

    def on_compare(self, header, compare):
        for _end, content in groups(unpack(compare.parts), 2):
            if isinstance(content, bytes):
                self.merge_records(header, content)
        self.send(header.sender, wire.Records(self.encode_records(self.members.values())))

    def on_records(self, header, message):
        self.merge_records(header, message.records)

    def merge_records(self, header, records):
        for record in wire.read_all(wire.Record, records):
            record = record._replace(generation=self.absolute(header, record.generation))
            known = self.members.get(record.member)
            if known is self.me:
                self.refute(record)
                continue
            is_new = known is None and record.status % 4 == wire.ALIVE
            has_restarted = known is not None and record.generation > known.generation
            if is_new or has_restarted:
                self.members[record.member] = MemberState(record)
                self.generations[record.member] = record.generation
            if member := self.find(record.member, record.generation):
                member.merge(record)

    def refute(self, record):
        accused = record.generation == self.me.generation and record.status > self.me.status
        if accused and self.me.is_alive():
            incarnation = record.status // 4 + 1
            self.me.status = 4 * incarnation + wire.ALIVE
            self.spread(records=self.encode_records([self.me]))

    # Signs of life

    def observers(self):
        """Our three successors on ring 0."""
        position = hash64(self.me.address)
        return sorted(self.peers(), key=lambda peer: (hash64(peer.address) - position) % 2**64)[:3]

    def heartbeat(self, to, flags=0):
        if not self.has_joined():
            flags |= JOINING
        fields = (self.me.status, self.fingerprint(), flags, self.table.sum())
        self.send(to, wire.Heartbeat(next(self.heartbeat_counter), *fields))

    def on_heartbeat(self, header, heartbeat):
        has_shared_keys = self.has_compared_tables or self.covers(heartbeat.table_sum)
        if heartbeat.fingerprint != self.fingerprint():
            self.compare(header.sender)
        elif has_shared_keys and not heartbeat.flags & JOINING:
            self.seed = None
        if header.sender in self.validated and not self.covers(heartbeat.table_sum):
            self.compare_tables(header.sender)

    def on_probe(self, header, probe):
        if probe.member == self.me.address:
            self.heartbeat(header.sender, PROBE_REPLY)
        else:
            self.send(header.sender, wire.Report(probe.member, counter=0, age=0))

    def on_ping(self, header, ping):
        if not ping.flags & 1:
            self.send(header.sender, wire.Ping(ping.id, flags=1))

    # Rumors

    def spread(self, rumor_id=0, records=b"", deltas=b"", shared=b""):
        for peer in self.peers():
            self.send(peer.address, wire.Rumor(rumor_id, 0, b"", records, deltas, shared))

    def on_rumor(self, header, rumor):
        for rumor_id, _delay in groups(unpack(rumor.acks), 2):
            if rumor_id == FAREWELL:
                self.farewell_acks.add(header.sender)
        self.merge_records(header, rumor.records)
        self.apply_deltas(header, rumor.deltas)
        self.pull_keys(header.sender, self.table.merge(rumor.shared))
        sender = self.members.get(header.sender)
        if sender and not sender.is_alive() and not sender.is_complete():
            self.request_missing(sender)  # it is leaving, and would be gone after our ack
        elif rumor.id:
            self.send(header.sender, wire.Rumor(0, 0, pack(rumor.id, 0), b"", b""))

    # Maps

    def write(self, key, content, ttl=None):
        old = self.me.entries.get(key)
        is_routine = content is True or (old and time.monotonic() - old.written < ROUTINE_WITHIN)
        self.me.max_version += 1
        self.me.entries[key] = MapEntry(self.me.max_version, content, deadline_after(ttl))
        for delta in self.me.deltas_after(self.me.max_version - 1):
            flags = 0 if is_routine else wire.RARE
            self.spread(deltas=self.encode_delta(delta._replace(flags=flags)))

    def encode_delta(self, delta):
        return pack(delta._replace(generation=self.relative(delta.generation)))

    def request_missing(self, peer):
        if not peer.is_complete():
            copy = (self.relative(peer.generation), peer.max_version, peer.gc_version)
            digest = pack(peer.address, *copy, 0)
            flags = 0 if self.has_joined() else wire.LASTING_ONLY
            self.request(peer.address, wire.Digests(None, *RESPONSE_LIMITS, flags, digest))
        for key, entry in peer.entries.items():
            if entry.needs_fetch():
                size = entry.content
                value = (peer.address, peer.generation, key, size, entry.value_hash)
                fetch = wire.Fetch(None, *RESPONSE_LIMITS, *value, NO_SUBSTITUTE, ranges=b"")
                self.request(peer.address, fetch)

    def on_digests(self, header, request):
        contents = []
        lasting_only = bool(request.flags & wire.LASTING_ONLY)
        for owner, generation, max_version, gc_version, _ in groups(unpack(request.digests), 5):
            if owner in self.members:
                copy = (self.absolute(header, generation), max_version, gc_version)
                deltas = self.members[owner].answer_digest(*copy, lasting_only)
                contents += [[self.encode_delta(delta)] for delta in deltas]
        self.respond(header.sender, request, wire.Deltas, contents or [[b""]])

    def on_deltas(self, header, response):
        if response.id in self.pending:
            self.apply_deltas(header, response.deltas)

    def apply_deltas(self, header, deltas):
        for delta in wire.read_deltas(deltas):
            owner = self.find(delta.owner, self.absolute(header, delta.generation))
            if owner and owner is not self.me:
                owner.apply(delta)

    # Pieces of large values and pages

    def on_fetch(self, header, fetch):
        owner = self.find(fetch.owner, fetch.generation)
        entry = owner.entries.get(fetch.key) if owner else None
        value_id = (fetch.value_size, fetch.value_hash)
        if entry and entry.has_value() and hash64(entry.content) == fetch.value_hash:
            details = (unpack(fetch.ranges), entry.version, ttl_until(entry.deadline))
            self.send_pieces(header.sender, fetch, value_id, entry.content, *details)
        else:
            self.send_pieces(header.sender, fetch, value_id, b"")

    def send_pieces(self, to, request, value_id, data, ranges=(), version=0, ttl=None):
        """Respond with these ranges of `data`, or all of it. No data makes one empty piece."""
        room = request.size - OVERHEAD
        chunks = []
        for start, length in groups(ranges, 2) or [(0, len(data))]:
            end = min(start + length, len(data))
            chunks += [(at, data[at : min(at + room, end)]) for at in range(start, end, room)]
        contents = [(*value_id, version, ttl, *chunk) for chunk in chunks or [(0, b"")]]
        self.respond(to, request, wire.Piece, contents)

    def on_piece(self, header, piece):
        if piece.id not in self.pending or not piece.bytes:
            return
        request, received = self.pending[piece.id]
        if piece.offset == len(received):
            received += piece.bytes
        missing = piece.value_size - len(received)
        if missing == 0 and hash64(received) == piece.value_hash:
            del self.pending[piece.id]
            if isinstance(request, wire.Fetch):
                self.store_value(request, bytes(received))
            elif isinstance(request, wire.Pull):
                self.read_page(header.sender, request, received)
        elif missing > 0 and piece.end != wire.MORE:
            rest = pack(len(received), missing)
            if isinstance(request, wire.Fetch):
                self.request(header.sender, request._replace(ranges=rest), received)
            elif isinstance(request, wire.Pull):
                query = pack(wire.REST_OF_PAGE, piece.value_size, piece.value_hash) + rest
                self.request(header.sender, request._replace(query=query), received)

    def store_value(self, fetch, value):
        entry = self.members[fetch.owner].entries.get(fetch.key)
        if entry and entry.value_hash == hash64(value):
            entry.content = value

    # Shared keys

    def covers(self, table_sum):
        """Whether we are sure to have everything in a table with this sum."""
        return table_sum in (0, self.table.sum())

    def spread_shared(self, entry):
        item = pack(entry.item())
        fits = len(item) <= 1152 - OVERHEAD
        self.spread(shared=item if fits else pack(entry.announcement()))

    def pull_keys(self, to, keys):
        for key in keys:
            self.pull(to, wire.KEYS, key)

    def compare_tables(self, to):
        self.pull(to, wire.DIFFERENCES, 0, None, None, *self.table.bucket_sums(BUCKETS))

    def pull(self, to, *query):
        self.request(to, wire.Pull(None, *RESPONSE_LIMITS, pack(*query)))

    def read_page(self, sender, pull, page):
        flags, changes, items, *_ = unpack(page)
        needed = self.table.merge(items)
        self.pull_keys(sender, needed)
        is_comparison = unpack(pull.query)[0] == wire.DIFFERENCES
        if is_comparison and flags & PAGE_COMPLETE and not needed:
            self.send_receipt(sender, changes)
            if not flags & PAGE_JOINING:
                self.has_compared_tables = True

    def on_pull(self, header, pull):
        match unpack(pull.query):
            case [wire.DIFFERENCES, _since, after, until, *sums]:
                self.send_page(header.sender, pull, self.table.differences(after, until, sums))
            case [wire.KEYS, *keys]:
                entries = self.table.entries
                items = [entries[key].item() for key in keys if key in entries]
                self.send_page(header.sender, pull, items)
            case [wire.REST_OF_PAGE, size, page_hash, *ranges]:
                page = self.pages.get(page_hash, b"")
                self.send_pieces(header.sender, pull, (size, page_hash), page, ranges)

    def send_page(self, to, pull, items):
        flags = PAGE_COMPLETE if self.has_joined() else PAGE_COMPLETE | PAGE_JOINING
        page = pack(flags, self.table.changes, pack(*items))
        self.pages[hash64(page)] = page
        self.send_pieces(to, pull, (len(page), hash64(page)), page)

    def send_receipt(self, to, changes):
        self.send(to, wire.Receipt(since=0, changes=changes, leaving=int(not self.me.is_alive())))

    def on_handover(self, header, handover):
        if self.covers(handover.table_sum):
            self.send_receipt(header.sender, handover.changes)
        else:
            self.compare_tables(header.sender)
