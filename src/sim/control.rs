//! Starting and stopping nodes, and injecting faults.

use std::net::SocketAddr;
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::Core;
use crate::sim::clock::EXACT;
use crate::sim::disk::DiskFaults;
use crate::sim::dns::DnsFaults;
use crate::sim::draws::{Draws, Purpose};
use crate::sim::host::{Host, Suspension};
use crate::sim::link::Link;
use crate::sim::network::{Faults, Scope};
use crate::sim::{Cause, Engine};

/// The port of nodes whose address the simulator chooses.
const PORT: u16 = 9_000;

impl Engine {
    // Starting and stopping.

    /// Starts `n` nodes, with the first one as the seed for the rest.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::start`].
    pub fn cluster(&mut self, n: usize, config: Config) -> Result<Vec<PeerAddr>, Error> {
        let mut nodes = Vec::with_capacity(n);
        for _ in 0..n {
            let seeds = nodes.first().copied();
            nodes.push(self.join(config.clone(), seeds.as_slice())?);
        }
        Ok(nodes)
    }

    /// Starts a node with additional seeds.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::start`].
    pub fn join(&mut self, mut config: Config, seeds: &[PeerAddr]) -> Result<PeerAddr, Error> {
        config.seeds.extend(seeds.iter().map(PeerAddr::to_string));
        self.start(config)
    }

    /// Starts a node at the next free address: `10.0.0.0:9000`, `10.0.0.1:9000` and so on.
    ///
    /// The settings may specify a different `advertise` address. `bind` only tells whether the
    /// port is fixed.
    ///
    /// # Errors
    /// Returns the same errors as [`Builder::start`](crate::node::builder::Builder::start) for
    /// invalid settings.
    pub fn start(&mut self, config: Config) -> Result<PeerAddr, Error> {
        let mut number = self.hosts.len();
        let addr =
            |number: usize| SocketAddr::from(([10, 0, (number >> 8) as u8, number as u8], PORT));
        while self.hosts.contains_key(&PeerAddr::from(addr(number))) {
            number += 1;
        }
        self.start_at(addr(number), config, 0)
    }

    /// Starts a node at this address. Its wall clock is off by `wall_ms` milliseconds.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::start`].
    pub fn start_at(
        &mut self,
        addr: SocketAddr,
        config: Config,
        wall_ms: i64,
    ) -> Result<PeerAddr, Error> {
        let peer = PeerAddr::from(addr);
        let number = self.hosts.len() as u64;
        match self.hosts.get_mut(&peer) {
            Some(host) => {
                host.config = config;
                host.wall_ms = wall_ms;
            }
            None => {
                self.hosts.insert(peer, Host::new(number, addr, config, wall_ms));
                for isolated in self.network.isolated.clone() {
                    self.cut(&[isolated], &[peer]);
                }
            }
        }
        self.boot(peer)?;
        Ok(peer)
    }

    /// Kills a node's process without notifying its peers or saving anything.
    pub fn crash(&mut self, peer: PeerAddr) {
        self.end_process(peer);
    }

    /// Kills a node's process and returns its last state.
    pub(super) fn end_process(&mut self, peer: PeerAddr) -> Option<Core> {
        self.detach_disk(peer);
        let core = self.hosts.get_mut(&peer)?.crash()?;
        self.trace.line(self.now, peer, "stop");
        self.schedule(peer);
        Some(core)
    }

    /// Restarts a node at the same address, with an empty map.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::start`], or [`Error::UnknownPeer`] if there was no node
    /// at this address.
    pub fn restart(&mut self, peer: PeerAddr) -> Result<(), Error> {
        let end = self.now + Duration::from_millis(1);
        // Finish the steps that are due. If one breaks an invariant, the next step reports it.
        while self.step(end).unwrap_or(false) {}
        self.boot(peer)
    }

    /// Restarts a node with a wall clock that is off by `wall_ms` milliseconds.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::restart`].
    pub fn restart_with_clock(&mut self, peer: PeerAddr, wall_ms: i64) -> Result<(), Error> {
        if let Some(host) = self.hosts.get_mut(&peer) {
            host.wall_ms = wall_ms;
        }
        self.restart(peer)
    }

    fn boot(&mut self, peer: PeerAddr) -> Result<(), Error> {
        if self.hosts.get(&peer).is_some_and(|host| host.core.is_some()) {
            self.crash(peer);
        }
        self.expel(peer.socket_addr());
        let now = self.now;
        let seed = self.seed;
        let config =
            self.hosts.get(&peer).ok_or(Error::UnknownPeer { name: peer.into() })?.config.clone();
        let saved = self.open_data_dir(&config)?;
        let host = self.hosts.get_mut(&peer).ok_or(Error::UnknownPeer { name: peer.into() })?;
        let mut rng = Draws::new(seed, [host.number, host.runs]).rng(Purpose::Boot);
        host.boot(now, rng.u64(..), saved)?;
        self.trace.line(now, peer, "start");
        self.call(peer, Cause::Start, Core::gossip);
        self.schedule(peer);
        Ok(())
    }

    /// Suspends a node's process, like `SIGSTOP`. Datagrams queue up in its socket.
    pub fn pause(&mut self, peer: PeerAddr) {
        self.suspend(peer, Suspension::Process);
    }

    /// Suspends a node's machine and stops its clock, as macOS does. Datagrams queue up in its
    /// socket. To model Linux, where the clock keeps running, use [`Engine::pause`].
    pub fn sleep(&mut self, peer: PeerAddr) {
        self.suspend(peer, Suspension::Machine);
    }

    fn suspend(&mut self, peer: PeerAddr, suspension: Suspension) {
        let Some(host) = self.hosts.get_mut(&peer).filter(|host| host.core.is_some()) else {
            return;
        };
        if host.paused.is_none() {
            let action = match suspension {
                Suspension::Process => "pause",
                Suspension::Machine => "sleep",
            };
            self.trace.line(self.now, peer, action);
        }
        host.suspend(self.now, suspension);
        self.schedule(peer);
    }

    /// Resumes a paused or sleeping node.
    pub fn resume(&mut self, peer: PeerAddr) {
        let Some(host) = self.hosts.get_mut(&peer) else { return };
        let was_asleep = host.asleep;
        let Some(paused) = host.resume(self.now) else { return };
        self.trace.line(self.now, peer, "resume");
        if was_asleep && let Some(monitor) = &mut self.monitor {
            monitor.slept(self.now, paused);
        }
        self.schedule(peer);
    }

    /// Makes a node's monotonic clock drift by `ppm` parts per million, from -500,000 (slow) to
    /// 500,000 (fast). The wall clock stays accurate.
    pub fn drift(&mut self, peer: PeerAddr, ppm: i32) {
        let ppm = ppm.clamp(-500_000, 500_000);
        let Some(host) = self.hosts.get_mut(&peer) else { return };
        host.rate = EXACT + ppm;
        if !host.asleep {
            host.clock.set_rate(self.now, host.rate);
        }
        self.trace.line(self.now, peer, format_args!("drift {ppm} ppm"));
        if let Some(monitor) = &mut self.monitor {
            monitor.drift(ppm);
        }
        self.schedule(peer);
    }

    // The network.

    /// Returns a mutable reference to the network-wide faults.
    pub fn faults(&mut self) -> &mut Faults {
        &mut self.network.faults
    }

    /// Sets additional faults for the datagrams in `scope`. A later call with the same `number`
    /// replaces them; [`Faults::NONE`] clears them.
    pub fn faults_in(&mut self, number: u64, scope: Scope, faults: Faults) {
        self.trace.line(self.now, "network", format_args!("faults {number} {scope:?} {faults:?}"));
        if faults == Faults::NONE {
            self.network.scoped.remove(&number);
        } else {
            self.network.scoped.insert(number, (scope, faults));
        }
    }

    /// Replaces all faults that [`Engine::faults_in`] has set.
    pub fn replace_scoped_faults(&mut self, scoped: Vec<(Scope, Faults)>) {
        self.network.scoped = (0..).zip(scoped).collect();
    }

    /// Puts an address at a site, such as a zone or a region. That says where a node really is,
    /// whatever its `zone` setting claims.
    pub fn place(&mut self, peer: PeerAddr, site: usize) {
        self.network.sites.insert(peer, site);
    }

    /// Sets the delay and other faults from one [site](Engine::place) to another. They model the
    /// distance, so [`Engine::calm`] doesn't clear them.
    pub fn connect_sites(&mut self, from: usize, to: usize, faults: Faults) {
        self.network.between_sites.insert((from, to), faults);
    }

    /// Sets the links of the host at this address. [`Engine::calm`] doesn't clear them.
    pub fn set_links(&mut self, host: PeerAddr, uplink: Link, downlink: Link) {
        self.trace.line(self.now, host, format_args!("links {uplink:?} {downlink:?}"));
        self.network.uplinks.entry(host).or_default().0 = uplink;
        self.network.downlinks.entry(host).or_default().0 = downlink;
        self.network.gateways.remove(&host);
    }

    /// Puts a host behind the links of `gateway`, which needn't run a node.
    pub fn share_links(&mut self, host: PeerAddr, gateway: PeerAddr) {
        self.trace.line(self.now, host, format_args!("links of {gateway}"));
        self.network.gateways.insert(host, gateway);
    }

    /// Clears all delays and other faults between sites.
    pub fn clear_site_faults(&mut self) {
        self.network.between_sites.clear();
    }

    /// Returns the addresses that a seed really had at `time`, ignoring DNS faults.
    pub fn addresses_of(&self, time: Instant, seed: &str) -> Vec<SocketAddr> {
        self.dns.addresses(time, seed)
    }

    /// Sets the addresses of a seed that is written as `HOST:PORT`. As in DNS, the port comes from
    /// the seed.
    pub fn name(&mut self, seed: &str, addrs: &[SocketAddr]) {
        let hostname = seed.split_once(':').map_or(seed, |(hostname, _)| hostname);
        self.dns.set(self.now, hostname, addrs.iter().map(SocketAddr::ip).collect());
    }

    /// Returns a mutable reference to the DNS faults.
    pub fn dns_faults(&mut self) -> &mut DnsFaults {
        &mut self.dns.faults
    }

    /// Cuts the network between two groups of nodes.
    pub fn cut(&mut self, left: &[PeerAddr], right: &[PeerAddr]) {
        self.cut_one_way(left, right);
        self.cut_one_way(right, left);
    }

    /// Drops all datagrams from the first group to the second.
    pub fn cut_one_way(&mut self, from: &[PeerAddr], to: &[PeerAddr]) {
        self.trace.line(self.now, "network", format_args!("cut {from:?} to {to:?}"));
        for &sender in from {
            for &receiver in to {
                if sender != receiver {
                    self.network.cuts.insert((sender, receiver));
                }
            }
        }
    }

    /// Cuts a node off from every other node, including those that start later.
    pub fn isolate(&mut self, peer: PeerAddr) {
        let others: Vec<PeerAddr> =
            self.hosts.keys().copied().filter(|other| *other != peer).collect();
        self.cut(&[peer], &others);
        self.network.isolated.insert(peer);
    }

    /// Restores every link that was cut.
    pub fn heal(&mut self) {
        self.trace.line(self.now, "network", "heal");
        self.network.cuts.clear();
        self.network.isolated.clear();
    }

    /// Restores the links between two groups of nodes.
    pub fn heal_between(&mut self, left: &[PeerAddr], right: &[PeerAddr]) {
        self.trace.line(self.now, "network", format_args!("heal {left:?} and {right:?}"));
        self.network.cuts.retain(|(from, to)| {
            let is_left_to_right = left.contains(from) && right.contains(to);
            let is_right_to_left = right.contains(from) && left.contains(to);
            !is_left_to_right && !is_right_to_left
        });
    }

    /// Clears all faults, cuts, pauses and sleeps, and removes the intruders. Crashed nodes stay
    /// down, and clocks keep their drift.
    pub fn calm(&mut self) {
        self.network.faults = Faults::NONE;
        self.network.scoped.clear();
        self.dns.faults = DnsFaults::NONE;
        for directory in self.directories.values_mut() {
            directory.faults = DiskFaults::NONE;
        }
        self.heal();
        while let Some((peer, _)) = self.attackers.first_key_value() {
            self.expel(peer.socket_addr());
        }
        for peer in self.running() {
            self.resume(peer);
        }
        if let Some(monitor) = &mut self.monitor {
            monitor.calm();
        }
    }

    /// Starts recording all datagrams, for [`Engine::tapped`].
    pub fn tap(&mut self) {
        self.tap = Some(Vec::new());
    }

    /// Stops recording and returns the datagrams with their senders and receivers.
    pub fn tapped(&mut self) -> Vec<(PeerAddr, SocketAddr, Vec<u8>)> {
        self.tap.take().unwrap_or_default()
    }
}
