//! Agents in network namespaces, like Kubernetes pods: each has its own address behind a router,
//! and one hostname resolves to all of them. These tests need root, `ip`, `nft` and `curl`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;

use crate::harness::{Agent, Conversation, all_alive, quoted, skip, until};

/// The options for every pod, apart from its name. The last two restore defaults that the harness
/// changes.
const OPTIONS: &str = "--bind 0.0.0.0 --allow-plaintext --seed members --http 127.0.0.1:9100 \
                       --interval 1s --detector-tolerance 1";

fn shell(script: &str) -> bool {
    Command::new("sh").args(["-ec", script]).status().is_ok_and(|status| status.success())
}

/// A network namespace, which is removed when this is dropped.
struct Namespace(String);

impl Namespace {
    fn run(&self, script: &str) {
        assert!(shell(&format!("ip netns exec {} sh -ec '{script}'", self.0)), "{script}");
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        shell(&format!("ip netns del {}", self.0));
    }
}

struct Network {
    router: Namespace,
    /// Contains the pods' `hosts` and `resolv.conf` files.
    etc: TempDir,
    published: Vec<String>,
    created: usize,
}

struct Pod {
    agent: Agent,
    name: String,
    ip: String,
    host: Namespace,
}

impl Network {
    fn new(test: &str) -> Option<Network> {
        let name = format!("grapevine-{}-{test}", std::process::id());
        let is_created = shell(&format!("command -v nft curl > /dev/null && ip netns add {name}"));
        if skip::unless(is_created, "root, ip, nft and curl") {
            return None;
        }
        let (router, etc) = (Namespace(name), TempDir::new().unwrap());
        router.run("echo 1 > /proc/sys/net/ipv4/ip_forward; ip link set lo up");
        router.run("ip addr add 10.80.255.1/32 dev lo");
        fs::write(etc.path().join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
        fs::write(etc.path().join("hosts"), "").unwrap();
        Some(Network { router, etc, published: Vec::new(), created: 0 })
    }

    /// Creates a host with an address that was never used.
    fn host(&mut self) -> (Namespace, String) {
        self.created += 1;
        let (n, router) = (self.created, &self.router.0);
        let (host, ip) = (Namespace(format!("{router}-{n}")), format!("10.80.0.{n}"));
        let name = &host.0;
        assert!(shell(&format!(
            "ip netns add {name}
             ip -n {router} link add pod{n} up type veth peer name eth0 netns {name}
             printf '%s\\n' 'link set lo up' 'link set eth0 up' 'addr add {ip}/32 dev eth0' \
                'route add default via 10.80.255.1 dev eth0 onlink' | ip -n {name} -batch -
             ip -n {router} route add {ip} dev pod{n}"
        )));
        (host, ip)
    }

    /// Changes the addresses that the hostname resolves to. One write of a fixed size replaces all
    /// of them.
    fn publish(&mut self, change: impl FnOnce(&mut Vec<String>)) {
        change(&mut self.published);
        let lines: String = self.published.iter().map(|ip| format!("{ip} members\n")).collect();
        let file = File::options().write(true).open(self.etc.path().join("hosts")).unwrap();
        file.write_all_at(format!("{lines:\n<2000}").as_bytes(), 0).unwrap();
    }

    fn start_on(&mut self, (host, ip): (Namespace, String), name: &str, more: &[&str]) -> Pod {
        self.publish(|all| all.push(ip.clone()));
        let etc = quoted(self.etc.path());
        let mount = |file| format!("mount --bind {etc}/{file} /etc/{file}");
        let script =
            format!("{}; {}; RESOLV_MULTI=on exec \"$@\"", mount("hosts"), mount("resolv.conf"));
        let outer = ["ip", "netns", "exec", &host.0, "sh", "-ec", &script, "sh"];
        let large = format!("large={}", name.repeat(500));
        let mut args = [&["--name", name, "--set", &large], more].concat();
        args.extend(OPTIONS.split_whitespace());
        Pod { agent: Agent::start_within(&outer, &args, |_| ()), name: name.to_owned(), ip, host }
    }

    fn start(&mut self, name: &str) -> Pod {
        let host = self.host();
        self.start_on(host, name, &[])
    }
}

impl Pod {
    fn is_ready(&self) -> bool {
        shell(&format!("ip netns exec {} curl -sfo /dev/null 127.0.0.1:9100/health", self.host.0))
    }

    /// Waits until the pod is ready, and checks that it has its peers' keys by then.
    fn wait_until_ready(&self, others: &[Pod]) {
        until("the pod is ready", || self.is_ready());
        let mut talk = self.agent.connect();
        for Pod { name, .. } in others {
            let entry = talk.done(json!({"do": "get", "peer": name, "key": "large"}));
            assert_eq!(entry["value"], name.repeat(500));
        }
    }
}

/// A cluster in which every pod sets a key twice a second.
struct Life {
    network: Network,
    pods: Vec<Pod>,
    writers: Arc<Mutex<Vec<(String, Conversation)>>>,
    /// The logs of the pods that have stopped.
    logs: String,
}

impl Life {
    /// Starts these pods together.
    fn start(&mut self, numbers: impl Iterator<Item = usize>) {
        let new: Vec<Pod> = numbers.map(|n| self.network.start(&format!("web-{n}"))).collect();
        for pod in new {
            pod.wait_until_ready(&self.pods);
            self.writers.lock().push((pod.ip.clone(), pod.agent.connect()));
            self.pods.push(pod);
        }
    }

    /// Stops the oldest pod, and returns its address.
    fn end(&mut self, crashes: bool) -> String {
        let Pod { agent, ip, host: _host, .. } = self.pods.remove(0);
        self.writers.lock().retain(|(other, _)| *other != ip);
        self.network.publish(|all| all.retain(|other| *other != ip));
        let peer = agent.peer.clone();
        self.logs += &agent.process.errors();
        if crashes {
            agent.crash()
        } else {
            drop(agent.terminate())
        }
        peer
    }

    /// Waits until all pods list each other as alive, and no other members.
    fn settle(&self) {
        all_alive(&self.pods.iter().map(|pod| &pod.agent).collect::<Vec<_>>());
        for Pod { agent, .. } in &self.pods {
            until("old entries are replaced", || {
                agent.connect().members().len() == self.pods.len()
            });
        }
    }
}

#[test]
#[ignore = "needs root: run by .ci/run"]
fn cluster_lives_through_replacements_a_crash_and_scaling() {
    let Some(network) = Network::new("life") else { return };
    let mut life = Life { network, pods: Vec::new(), writers: Arc::default(), logs: String::new() };
    let (writers, has_ended) = (life.writers.clone(), Arc::new(AtomicBool::new(false)));
    let stops = has_ended.clone();
    let writing = thread::spawn(move || {
        for round in (0..1_000).take_while(|_| !stops.load(Ordering::SeqCst)) {
            let set = json!({"do": "set", "key": "round", "value": round});
            writers.lock().iter_mut().for_each(|(_, talk)| drop(talk.done(set.clone())));
            thread::sleep(Duration::from_millis(500));
        }
    });
    life.start(0..30);
    for n in 0..30 {
        life.end(false);
        life.start(n..=n);
    }
    life.settle();
    let crashed = life.end(true);
    life.start(0..=0);
    life.settle();
    (1..30).for_each(|_| drop(life.end(false)));
    let alive = json!({"do": "members", "filter": {"states": ["alive"]}});
    until("one is left", || {
        life.pods[0].agent.connect().done(alive.clone())["members"][1].is_null()
    });
    assert!(life.pods[0].is_ready());
    life.start(1..30);
    life.settle();
    has_ended.store(true, Ordering::SeqCst);
    writing.join().unwrap();
    life.logs.extend(life.pods.iter().map(|pod| pod.agent.process.errors()));
    let failures: Vec<&str> = life.logs.lines().filter(|it| it.contains("has failed")).collect();
    let is_right = |line: &&str| line.contains(&format!("web-0 ({crashed})"));
    assert!(failures.len() >= 29 && failures.iter().all(is_right), "{failures:#?}");
}

#[test]
#[ignore = "needs root: run by .ci/run"]
fn pod_sends_from_its_advertised_address_and_reports_its_loss() {
    let Some(mut network) = Network::new("source") else { return };
    let first = network.start("first");
    let (host, ip) = network.host();
    host.run("ip addr add 10.81.0.2/32 dev eth0");
    network.router.run("ip route add 10.81.0.2 dev pod2");
    first.host.run(&format!(
        "nft add table ip t; nft \"add chain ip t c {{ type filter hook input priority 0; }}\"
         nft add rule ip t c ip saddr {ip} drop"
    ));
    let second = network.start_on((host, ip), "second", &["--interface", "10.81.0.0/16"]);
    assert_eq!(second.agent.peer, "10.81.0.2:9000");
    all_alive(&[&first.agent, &second.agent]);
    second.host.run("ip addr del 10.81.0.2/32 dev eth0");
    let lost = Instant::now();
    second.agent.logs("this host no longer has the node's address");
    assert!(lost.elapsed() < Duration::from_secs(20));
}

#[test]
#[ignore = "needs root: run by .ci/run"]
fn only_pod_is_ready_if_its_seed_has_several_of_its_addresses() {
    let Some(mut network) = Network::new("only") else { return };
    let (host, ip) = network.host();
    host.run("ip addr add 10.81.0.1/32 dev eth0");
    network.publish(|all| all.push("10.81.0.1".to_owned()));
    let pod = network.start_on((host, ip.clone()), "only", &["--advertise", &ip]);
    pod.wait_until_ready(&[]);
    let log = pod.agent.process.errors();
    let is_unexpected = |line: &str| line.contains("WARN") && !line.contains("unencrypted");
    assert!(!log.lines().any(is_unexpected), "{log}");
}
