//! Members behind slow links, beside members on a LAN.
//!
//! | setting | default | |
//! |---|---|---|
//! | `lan`, `slow` | 5, 1 | members on the LAN, and behind links |
//! | `kbit`, `rtt`, `queue` | 256, 50, 2000 | each link's rate, round trip and queue (ms) |
//! | `site` | 1 | so many slow members share each link, and a LAN behind it |
//! | `jitter` | 0 | the most that a slow member's datagrams are delayed at random (ms) |
//! | `policer` | | the links drop what exceeds their queue, but delay nothing |
//! | `loss`, `zones` | 0 | percent on the links; each site gets a zone of its own |
//! | `rate`, `size` | 0, 100 | messages per second, and their bytes |
//! | `remote` | | a slow member writes and publishes, instead of one on the LAN |
//! | `import`, `large`, `burst` | 0 | once: 200-byte shared keys, 60 kB values, messages |
//! | `many` | 0 | once: 200-byte values in the writer's own map |
//! | `leases` | 0 | 200-byte shared keys with a TTL of 30 s, which the writer renews every 10 s |
//! | `outage`, `join` | | the last member is offline for so many seconds, or restarts |
//! | `for`, `seed` | 120, 1 | seconds of measurement after that |
//! | `trace` | | prints everything that happens meanwhile |
//!
//! | column | |
//! |---|---|
//! | caught up | seconds until all members have everything from before the end of the event |
//! | got, missed | the share of the messages that the last member at another site got, and its notices |
//! | p50, p99, LAN | the delay of messages in ms: at that member, and the p99 on the LAN |
//! | lapsed | seconds for which a member lacked one of those, or such a key of the writer's own |
//! | false | reports of members as failed, other than for the outage |
//! | kB/s | what the last member received in the last 20 s |
//! | sent | the kB that the writer sent until all had caught up |

use std::time::Duration;

use grapevine_cluster::sim::{Faults, Link, Scope, Sim};
use grapevine_cluster::{
    Builder, Delivery, Event, EventFilter, Node, SetOptions, Subscription, Topic,
};

use crate::Settings;

/// The rows of the table in the benchmarks.
pub const TABLE: &[&str] = &[
    "rate=30",
    "rate=80",
    "rate=80,rtt=1500",
    "rate=80,queue=50",
    "rate=80,loss=30,rtt=100,queue=500",
    "rate=80,policer,queue=190",
    "rate=80,slow=4,site=4,zones",
    "rate=400",
    "rate=3,size=3000",
    "rate=30,size=3000",
    "rate=40,outage=5",
    "rate=30,outage=20,rtt=1500",
    "burst=5000,rate=10",
    "import=1000",
    "import=1000,rtt=1500",
    "import=1000,remote",
    "import=5000,leases=100",
    "import=5000,slow=4,site=4,zones",
    "large=10",
    "large=10,slow=4,site=4,zones",
    "large=10,slow=4,site=4,zones,remote",
    "rate=30,join",
    "rate=30,join,rtt=1500",
    "lan=3,slow=20,rate=400,for=60",
    "lan=3,slow=20,rate=400,for=60,zones",
];

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

pub fn table(rows: &[&str]) {
    let columns = "caught up    got missed    p50    p99    LAN lapsed  false   kB/s   sent";
    println!("{:44} {columns}", "settings");
    for row in rows {
        Run::new(Settings(row)).measure();
    }
}

struct Member {
    node: Node,
    messages: Subscription<Delivery>,
    events: Subscription,
    /// The numbers of the first message that it got, and of the one after the last.
    first: Option<usize>,
    latest: usize,
    delays: Vec<Duration>,
    missed: usize,
}

struct Run<'a> {
    settings: Settings<'a>,
    sim: Sim,
    members: Vec<Member>,
    writer: Node,
    topic: Topic,
    /// When each message was published.
    published: Vec<Duration>,
    owed_messages: f64,
    lapsed: u64,
    failures: usize,
}

impl<'a> Run<'a> {
    fn new(settings: Settings<'a>) -> Self {
        let sim = Sim::new(settings.number("seed", 1));
        let mut faults = Faults::NONE.with_loss(settings.number("loss", 0) as f64 / 100.0);
        faults.delay.end += MS * settings.number("jitter", 0) as u32;
        let lan = settings.number("lan", 5);
        let kind =
            if settings.has("policer") { Link::UNLIMITED.with_policer() } else { Link::UNLIMITED };
        let link = kind
            .with_bytes_per_second(settings.number("kbit", 256) * 125)
            .with_queue(MS * settings.number("queue", 2_000) as u32)
            .with_delay(MS * settings.number("rtt", 50) as u32 / 2);
        let mut nodes = Vec::new();
        for number in 0..lan + settings.number("slow", 1) {
            if number >= lan {
                let host = address(number).parse().expect("an address");
                let gateway = address(first_of_site(settings, number)).parse().expect("an address");
                sim.set_links(gateway, link, link);
                sim.engine().share_links(host, gateway);
                sim.add_faults(Scope::Node(host), faults.clone());
            }
            nodes.push(sim.start(builder(settings, number)).expect("valid settings"));
        }
        sim.run_for(SECOND * 40);
        let writer = nodes[if settings.has("remote") { lan as usize } else { 0 }].clone();
        let topic = writer.topic("news").expect("a valid name");
        let members = nodes.into_iter().map(Member::new).collect();
        let published = Vec::new();
        Run {
            settings,
            sim,
            members,
            writer,
            topic,
            published,
            owed_messages: 0.0,
            lapsed: 0,
            failures: 0,
        }
    }

    fn measure(mut self) {
        let settings = self.settings;
        self.run_for(SECOND * if settings.has("join") { 70 } else { 10 }, |_| false);
        let sent = self.writer.stats().bytes_sent;
        if settings.has("trace") {
            self.sim.engine().record();
        }
        self.disturb();
        let start = self.sim.elapsed();
        let goal = if settings.has("join") { 0 } else { self.published.len() };
        let length = SECOND * settings.number("for", 120) as u32;
        let has_caught_up = self.run_for(length, |run| run.has_caught_up(goal));
        let caught_up = if has_caught_up { self.sim.elapsed() - start } else { Duration::MAX };
        let sent = (self.writer.stats().bytes_sent - sent) / 1_000;
        self.run_for(length.saturating_sub(caught_up).saturating_sub(SECOND * 20), |_| false);
        let received = self.last().node.stats().bytes_received;
        let published = self.published.len();
        self.run_for(SECOND * 20, |_| false);
        let rate = (self.last().node.stats().bytes_received - received) as f64 / 20e3;

        print!("{}", self.sim.engine().recorded());
        let lan = settings.number("lan", 5) as usize;
        let mut on_the_lan: Vec<_> =
            self.members.iter().take(lan).skip(1).flat_map(|it| it.delays.clone()).collect();
        let site = settings.number("site", 1) as usize;
        let is_writers_site = settings.has("remote") && self.members.len() <= lan + site;
        let reader = if is_writers_site { lan } else { self.members.len() } - 1;
        let last = &mut self.members[reader];
        let expected = last.latest.max(published) - last.first.unwrap_or(0);
        let got = last.delays.len() as f64 / expected.max(1) as f64;
        println!(
            "{:44} {:>9} {:5.0}% {:6} {:6} {:6} {:6} {:6} {:6} {rate:6.1} {sent:6}",
            settings.0,
            if has_caught_up { format!("{:.1}", caught_up.as_secs_f64()) } else { "never".into() },
            got * 100.0,
            last.missed,
            percentile(&mut last.delays, 50),
            percentile(&mut last.delays, 99),
            percentile(&mut on_the_lan, 99),
            self.lapsed,
            self.failures,
        );
    }

    /// Plays the event that the members have to recover from.
    fn disturb(&mut self) {
        let settings = self.settings;
        let table = self.writer.shared();
        for number in 0..settings.number("import", 0) {
            table.set(&format!("setting/{number}"), "x".repeat(200)).expect("room");
        }
        for number in 0..settings.number("large", 0) {
            self.writer.set(&format!("large/{number}"), format!("{number:060000}")).expect("room");
        }
        for number in 0..settings.number("many", 0) {
            self.writer.set(&format!("many/{number}"), format!("{number:0200}")).expect("room");
        }
        self.owed_messages += settings.number("burst", 0) as f64;
        self.publish();
        let outage = SECOND * settings.number("outage", 0) as u32;
        if !outage.is_zero() {
            let failures = self.failures;
            let lapsed = self.lapsed;
            self.sim.isolate(self.last().node.addr());
            self.run_for(outage, |_| false);
            self.sim.engine().heal();
            self.failures = failures;
            self.lapsed = lapsed;
        }
        if settings.has("join") {
            self.members.pop().expect("a member").node.stop();
            let builder = builder(settings, self.members.len() as u64);
            self.members.push(Member::new(self.sim.start(builder).expect("valid settings")));
        }
    }

    fn has_caught_up(&self, messages: usize) -> bool {
        let large = self.settings.number("large", 0) as usize;
        let many = self.settings.number("many", 0) as usize;
        let imported = self.settings.number("import", 0) as usize;
        let leases = self.settings.number("leases", 0) as usize;
        self.members.iter().all(|Member { node, latest, .. }| {
            *latest >= messages
                && node.health().is_ready()
                && node.stats().shared_keys == imported + leases
                && node.find("large/").len() == large
                && (many == 0
                    || node.value(self.writer.addr(), &format!("many/{}", many - 1)).is_some())
        })
    }

    /// Keeps the load up for this long, or until `is_done` holds, and returns whether it did.
    fn run_for(&mut self, time: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..time.as_millis() {
            let millis = self.sim.elapsed().as_millis();
            if millis.is_multiple_of(10_000) {
                self.renew_leases();
            }
            if millis.is_multiple_of(1_000) && millis > 60_000 {
                self.lapsed += u64::from(self.members.iter().any(|it| self.lacks_lease(&it.node)));
            }
            if millis.is_multiple_of(100) && is_done(self) {
                return true;
            }
            self.owed_messages += self.settings.number("rate", 0) as f64 * MS.as_secs_f64();
            self.publish();
            self.sim.run_for(MS);
            for member in &mut self.members {
                self.failures += member.read(self.sim.elapsed(), &self.published);
            }
        }
        false
    }

    fn renew_leases(&self) {
        let lease = SetOptions::new().ttl(SECOND * 30);
        self.writer.set_with("lease", "10.0.0.1:80", lease).expect("room");
        let table = self.writer.shared();
        for key in self.shared_leases() {
            table.set_with(&key, "x".repeat(200), lease).expect("room");
        }
    }

    fn shared_leases(&self) -> impl Iterator<Item = String> {
        (0..self.settings.number("leases", 0)).map(|number| format!("lease/{number}"))
    }

    fn lacks_lease(&self, node: &Node) -> bool {
        if !node.health().is_ready() {
            return false;
        }
        let table = node.shared();
        node.value(self.writer.addr(), "lease").is_none()
            || self.shared_leases().any(|key| table.entry_so_far(&key).is_none())
    }

    fn publish(&mut self) {
        while self.owed_messages >= 1.0 {
            self.owed_messages -= 1.0;
            let size = self.settings.number("size", 100) as usize;
            let payload = format!("{:0size$}", self.published.len());
            if self.topic.publish_timeout(&payload, Duration::ZERO).is_ok() {
                self.published.push(self.sim.elapsed());
            }
        }
    }

    fn last(&self) -> &Member {
        self.members.last().expect("a member")
    }
}

impl Member {
    fn new(node: Node) -> Member {
        let messages = node.topic("news").expect("a valid name").subscribe();
        let events = node.subscribe(EventFilter::all());
        Member { node, messages, events, first: None, latest: 0, delays: Vec::new(), missed: 0 }
    }

    /// Notes the deliveries, and returns the number of failures that were reported.
    fn read(&mut self, now: Duration, published: &[Duration]) -> usize {
        for delivery in self.messages.try_iter() {
            let Delivery::Message(message) = delivery else {
                self.missed += 1;
                continue;
            };
            let text = message.value.as_str().expect("a string");
            let number: usize = text.parse().expect("a number");
            self.first.get_or_insert(number);
            self.latest = number + 1;
            self.delays.push(now - published[number]);
        }
        self.events.try_iter().filter(|event| matches!(event, Event::PeerFailed { .. })).count()
    }
}

fn address(number: u64) -> String {
    format!("10.0.0.{}:9000", number + 1)
}

/// The first of the slow members that share a link with this one.
fn first_of_site(settings: Settings, number: u64) -> u64 {
    number - (number - settings.number("lan", 5)) % settings.number("site", 1)
}

fn builder(settings: Settings, number: u64) -> Builder {
    let builder = Node::builder().cluster("shops").bind(address(number)).seed(address(0));
    if !settings.has("zones") {
        builder
    } else if number < settings.number("lan", 5) {
        builder.zone("center")
    } else {
        builder.zone(format!("shop-{}", first_of_site(settings, number)))
    }
}

fn percentile(times: &mut [Duration], percent: usize) -> u128 {
    times.sort_unstable();
    times.get(times.len() * percent / 100).map_or(0, Duration::as_millis)
}
