//! Large state transfers over long distances, over slow links, and alongside busy writers.

use std::time::Duration;

use grapevine_cluster::internals::{Engine, Faults, Scope};
use grapevine_cluster::{Config, PeerAddr, Value};
use grapevine_lab::Regions;
use grapevine_testkit::checker::Checks;

use super::{Figure, Outcome, cluster, network};

/// How long to wait for a newcomer before giving up.
const PATIENCE: Duration = Duration::from_secs(120);
const STEP: Duration = Duration::from_millis(10);
/// The site of the newcomers that join from across an ocean.
const OVERSEAS: usize = 1;

/// Ten megabytes of state.
#[derive(Clone, Copy)]
enum State {
    /// Ten members own 10,000 values of 100 bytes each.
    SmallKeys,
    /// Thirty members own eight values of 42 kB each.
    LargeValues,
}

/// The cost of a join.
struct Join {
    seconds: f64,
    megabytes: f64,
    /// The shares of the bytes that came from the seed and from the newcomer's site, in percent.
    from_seed: f64,
    from_site: f64,
}

/// Members at several sites. The first one is the seed.
struct World {
    sim: Engine,
    regions: Regions,
    members: Vec<(PeerAddr, usize)>,
    has_zones: bool,
}

impl World {
    /// Starts one member for each of `sites`, and lets them share the state.
    fn new(regions: Regions, sites: &[usize], has_zones: bool, state: State) -> Outcome<World> {
        let mut world = World { sim: Engine::new(8), regions, members: Vec::new(), has_zones };
        for site in sites {
            let peer = world.start(*site)?;
            world.members.push((peer, *site));
        }
        world.sim.run_for(Duration::from_secs(5))?;
        let (owners, keys, size) = match state {
            State::SmallKeys => (10, 10_000, 100),
            State::LargeValues => (30, 8, 42_000),
        };
        let value = Value::encode(&"x".repeat(size))?;
        let keys: Vec<String> = (0..keys).map(|key| format!("k{key:05}")).collect();
        for (owner, _) in world.members.clone().into_iter().take(owners) {
            let changes = keys.iter().map(|key| (key.as_str(), Some(value.clone()))).collect();
            world.sim.act(owner, |core, now, out| core.set_many(now, changes, out))??;
            world.sim.run_for(Duration::from_secs(1))?;
            forget_events(&mut world.sim);
        }
        world.sim.settle(PATIENCE)?;
        world.regions.connect(&mut world.sim);
        world.sim.run_for(Duration::from_secs(20))?;
        Ok(world)
    }

    fn start(&mut self, site: usize) -> Outcome<PeerAddr> {
        let mut config = Config::default();
        config.zone = self.has_zones.then(|| self.regions.name(site).to_owned());
        let seed = self.members.first().map(|(seed, _)| *seed);
        let peer = self.sim.join(config, seed.as_slice())?;
        self.sim.place(peer, site);
        Ok(peer)
    }

    /// Lets a newcomer join at a site, and leave again.
    fn join(&mut self, site: usize) -> Outcome<Join> {
        let new = self.start(site)?;
        let ready = self.sim.run_until(PATIENCE, |sim| sim.is_ready(new))?;
        let node = self.sim.core(new).ok_or("no node")?;
        let total = node.stats().bytes_received as f64;
        let share = |peer: PeerAddr| {
            let bytes = node.members().get(peer).map_or(0, |member| member.contact.bytes_received);
            100.0 * bytes as f64 / total
        };
        let at_site = self.members.iter().filter(|(_, other)| *other == site);
        let join = Join {
            seconds: ready.unwrap_or(PATIENCE).as_secs_f64(),
            megabytes: total / 1e6,
            from_seed: share(self.members[0].0),
            from_site: at_site.map(|(peer, _)| share(*peer)).sum(),
        };
        self.sim.leave(new)?;
        self.sim.run_for(Duration::from_secs(3))?;
        forget_events(&mut self.sim);
        self.sim.crash(new);
        Ok(join)
    }

    /// The joins at these sites, one after the other.
    fn joins(&mut self, sites: impl IntoIterator<Item = usize>) -> Outcome<Vec<Join>> {
        sites.into_iter().map(|site| self.join(site)).collect()
    }
}

/// A newcomer fetches 10 MB of small keys from a cluster that is 86 ms away.
pub fn far() -> Outcome<Vec<Figure>> {
    let mut world = World::new(Regions::around_the_world(2), &[0; 10], false, State::SmallKeys)?;
    let one_way = Duration::from_millis(43);
    let in_order = Faults::NONE.with_delay(one_way..one_way).with_loss(0.01);
    let jitter = in_order.clone().with_delay(one_way..one_way + Duration::from_millis(4));
    let stragglers = jitter.clone().with_reordering(0.1).with_reordering_delay(one_way);
    let mut figures = Vec::new();
    for (name, faults) in
        [("in order", in_order), ("reordered", jitter), ("a tenth up to 43 ms late", stragglers)]
    {
        world.sim.connect_sites(0, OVERSEAS, faults.clone());
        world.sim.connect_sites(OVERSEAS, 0, faults);
        let joins = world.joins([OVERSEAS; 5])?;
        let what = format!("10 MB of small keys, 86 ms round trip, 1% loss, {name}");
        figures.extend([
            Figure::new(format!("{what}: ready"), median(&joins, |it| it.seconds), "s", 8.0),
            Figure::new(format!("{what}: received"), median(&joins, |it| it.megabytes), "MB", 13.0),
            Figure::new(
                format!("{what}: from the seed"),
                median(&joins, |it| it.from_seed),
                "%",
                50.0,
            ),
        ]);
    }
    Ok(figures)
}

/// A newcomer in each of 15 regions fetches 10 MB. The medians are over the regions.
pub fn regions() -> Outcome<Vec<Figure>> {
    let sites: Vec<usize> = (0..15).cycle().take(30).collect();
    let world =
        |has_zones, state| World::new(Regions::around_the_world(15), &sites, has_zones, state);
    let small = world(false, State::SmallKeys)?.joins(0..15)?;
    let large = world(true, State::LargeValues)?.joins(0..15)?;
    let without = "10 MB of small keys, 15 regions, no zones";
    let with = "10 MB of large values, 15 regions as zones";
    let from_afar = median(&large, |it| 100.0 - it.from_site);
    Ok(vec![
        Figure::new(format!("{without}: ready"), median(&small, |it| it.seconds), "s", 10.0),
        Figure::new(format!("{without}: received"), median(&small, |it| it.megabytes), "MB", 13.0),
        Figure::new(format!("{with}: ready"), median(&large, |it| it.seconds), "s", 1.0),
        Figure::new(format!("{with}: from other zones"), from_afar, "%", 5.0),
    ])
}

/// Overwrites 1,000 values of 200 bytes in turn.
struct Writer {
    peer: PeerAddr,
    writes: usize,
}

impl Writer {
    const KEYS: usize = 1_000;

    fn start(sim: &mut Engine, peer: PeerAddr) -> Outcome<Writer> {
        let mut writer = Writer { peer, writes: 0 };
        writer.step(sim, Writer::KEYS * 100)?;
        Ok(writer)
    }

    /// Writes at this rate for one [`STEP`].
    fn step(&mut self, sim: &mut Engine, per_second: usize) -> Outcome<()> {
        for _ in 0..per_second / 100 {
            let key = format!("data/{}", self.writes % Writer::KEYS);
            sim.set(self.peer, &key, &format!("{:0200}", self.writes))?;
            self.writes += 1;
        }
        forget_events(sim);
        Ok(sim.run_for(STEP)?)
    }

    /// Writes until `holds`, and returns the seconds that it took.
    fn until(
        &mut self,
        sim: &mut Engine,
        per_second: usize,
        holds: impl Fn(&Engine) -> bool,
    ) -> Outcome<f64> {
        let start = sim.now();
        while !holds(sim) && sim.now() - start < PATIENCE {
            self.step(sim, per_second)?;
        }
        Ok((sim.now() - start).as_secs_f64())
    }
}

/// A newcomer on a link of 1 Mbit/s joins three members, one of which writes half of that.
pub fn slow_link() -> Outcome<Vec<Figure>> {
    let (mut sim, nodes) = cluster(9, 3, Config::default())?;
    for node in &nodes {
        sim.set(*node, "service/web", "10.0.0.7:80")?;
    }
    let mut writer = Writer::start(&mut sim, nodes[1])?;
    sim.run_for(Duration::from_secs(1))?;
    let new = sim.join(Config::default(), &nodes[..1])?;
    let link = network(Duration::from_millis(50), 0.0);
    sim.faults_in(1, Scope::Node(new), link.with_bytes_per_second(125_000));
    let has_quiet_maps = |sim: &Engine| {
        [nodes[0], nodes[2]].iter().all(|owner| sim.get(new, *owner, "service/web").is_some())
    };
    let quiet = writer.until(&mut sim, 300, has_quiet_maps)?;
    let ready = quiet + writer.until(&mut sim, 300, |sim| sim.is_ready(new))?;
    let what = "newcomer on a link of 1 Mbit/s, half of which a writer uses";
    Ok(vec![
        Figure::new(format!("{what}: has the quiet maps"), quiet, "s", 2.0),
        Figure::new(format!("{what}: ready"), ready, "s", 15.0),
    ])
}

/// One of six members writes 4 MB a second.
pub fn runaway() -> Outcome<Vec<Figure>> {
    const RATE: usize = 20_000;
    let (mut sim, nodes) = cluster(10, 6, Config::default())?;
    let mut writer = Writer::start(&mut sim, nodes[0])?;
    let stats = |sim: &Engine| sim.core(nodes[0]).map(|node| node.stats()).unwrap_or_default();
    let reported = writer.until(&mut sim, RATE, |sim| stats(sim).overloaded)?;
    let before = stats(&sim).bytes_sent;
    let end = sim.now() + Duration::from_secs(10);
    let seconds = writer.until(&mut sim, RATE, |sim| sim.now() >= end)?;
    let sent = (stats(&sim).bytes_sent - before) as f64 / seconds / 1e3;
    let new = sim.join(Config::default(), &nodes[1..2])?;
    let ready = writer.until(&mut sim, RATE, |sim| sim.is_ready(new))?;
    let what = "a write loop of 4 MB/s, with a send budget of 1 MiB/s";
    Ok(vec![
        Figure::new(format!("{what}: overload is reported"), reported, "s", 1.0),
        Figure::new(format!("{what}: the writer then sends"), sent, "kB/s", 1_200.0),
        Figure::new(format!("{what}: a newcomer is ready"), ready, "s", 0.5),
    ])
}

/// Keeps the events of large states from filling the memory.
fn forget_events(sim: &mut Engine) {
    for peer in sim.running() {
        sim.take_events(peer);
    }
}

fn median(joins: &[Join], figure: impl Fn(&Join) -> f64) -> f64 {
    let mut values: Vec<f64> = joins.iter().map(figure).collect();
    values.sort_unstable_by(f64::total_cmp);
    values[values.len() / 2]
}
