//! The Rust client, which also provides the far end of the floors' sockets. `../members.py`
//! describes the protocol.

use std::hint::black_box;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::thread;
use std::time::Duration;

use grapevine_cluster::{Delivery, Node, Subscription, Topic, Value, Watch};
use grapevine_service::{Failure, Service};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(60);
const PATTERN: &str = "cmd:echo";
const TOPIC: &str = "news";
const BUFFER_BYTES: usize = 1 << 16;

fn main() -> Result<()> {
    let mut client = Client::default();
    for line in io::stdin().lines() {
        let line = line?;
        match line.split('\t').collect::<Vec<_>>()[..] {
            ["result", ..] => println!("{}", client.outcome.to_json()?),
            [action, count, ref arguments @ ..] => {
                client.outcome = client.perform(action, count.parse()?, arguments)?;
                println!("ok");
            }
            _ => return Err(format!("not a request: {line}").into()),
        }
    }
    if let Some(member) = client.member {
        member.service.leave(TIMEOUT)?;
    }
    Ok(())
}

#[derive(Default)]
struct Client {
    member: Option<Member>,
    /// The first value as a line of JSON, for the floors.
    line: String,
    trees: Vec<Json>,
    /// `serde_json` has no type for bytes, so data with bytes is also kept in this form.
    binary: Option<Vec<Value>>,
    socket: Option<BufReader<TcpStream>>,
    outcome: Outcome,
}

impl Client {
    fn perform(&mut self, action: &str, count: usize, arguments: &[&str]) -> Result<Outcome> {
        let argument = arguments.first().copied().unwrap_or_default();
        let results = match action {
            "load" => {
                self.line = format!("{argument}\n");
                self.trees = parse_all(arguments)?;
                let has_bytes = argument.contains("\"$bytes\"");
                self.binary = has_bytes.then(|| parse_all(arguments)).transpose()?;
                vec![]
            }
            "start" => {
                let member = self.member.insert(Member::start(arguments)?);
                vec![json!(member.service.node().addr().to_string())]
            }
            "mirror" => vec![json!(start_mirrors(argument)?)],
            "connect" => {
                let socket = TcpStream::connect(argument)?;
                socket.set_nodelay(true)?;
                self.socket = Some(BufReader::with_capacity(BUFFER_BYTES, socket));
                vec![]
            }
            "encode" => repeat(count, |_| Ok(discard(serde_json::to_vec(&self.trees[0])?)))?,
            "decode" => repeat(count, |_| Ok(discard(serde_json::from_str::<Json>(&self.line)?)))?,
            "echo" => {
                let socket = self.socket.as_mut().ok_or("connect first")?;
                let mut reply = vec![0; self.line.len()];
                repeat(count, |_| {
                    socket.get_mut().write_all(self.line.as_bytes())?;
                    socket.read_exact(&mut reply)?;
                    Ok(vec![])
                })?
            }
            _ => {
                let member = self.member.as_mut().ok_or("start first")?;
                if let Some(values) = &self.binary {
                    return member.perform(action, count, arguments, values).map(Outcome::Binary);
                }
                member.perform(action, count, arguments, &self.trees)?
            }
        };
        Ok(Outcome::Trees(results))
    }
}

enum Outcome {
    Trees(Vec<Json>),
    Binary(Vec<Value>),
}

impl Default for Outcome {
    fn default() -> Outcome {
        Outcome::Trees(Vec::new())
    }
}

impl Outcome {
    fn to_json(&self) -> serde_json::Result<String> {
        match self {
            Outcome::Trees(results) => serde_json::to_string(results),
            Outcome::Binary(results) => serde_json::to_string(results),
        }
    }
}

struct Member {
    service: Service,
    topic: Topic,
    messages: Option<Subscription<Delivery>>,
    followed: Option<Watch>,
}

impl Member {
    fn start(settings: &[&str]) -> Result<Member> {
        let mut gossip = Node::builder();
        let mut builder = Service::builder();
        for setting in settings.chunks(2) {
            match *setting {
                ["listen", addr] => builder = builder.listen(addr),
                [name, text] => gossip = gossip.setting(name, text),
                _ => return Err("a setting has no value".into()),
            }
        }
        let service = builder.gossip(gossip).start()?;
        service.wait_joined(TIMEOUT)?;
        let topic = service.node().topic(TOPIC)?;
        Ok(Member { service, topic, messages: None, followed: None })
    }

    fn perform<T: Serialize + DeserializeOwned>(
        &mut self,
        action: &str,
        count: usize,
        arguments: &[&str],
        values: &[T],
    ) -> Result<Vec<T>> {
        let key = arguments.first().copied().unwrap_or_default();
        let node = self.service.node();
        match action {
            "set" => repeat(count, |turn| Ok(discard(node.set(key, &values[turn])?))),
            "get" => repeat(count, |_| Ok(Vec::from_iter(node.get(node.addr(), key)?))),
            "find" => {
                repeat(count, |_| node.find(key).iter().map(|entry| Ok(entry.decode()?)).collect())
            }
            "watch" => repeat(count, |_| {
                node.watch(key).try_iter().map(|change| Ok(change.entry().decode()?)).collect()
            }),
            "follow" => {
                let watch = self.followed.insert(node.watch(key));
                while watch.try_recv().is_ok() {}
                Ok(vec![])
            }
            "burst" => {
                let watch = self.followed.as_ref().ok_or("follow first")?;
                let keys =
                    0..arguments.get(1).ok_or("give the number of keys")?.parse::<usize>()?;
                repeat(count, |turn| {
                    for number in keys.clone() {
                        node.set(&format!("{key}{number:04}"), &values[turn])?;
                    }
                    keys.clone()
                        .map(|_| Ok(watch.recv_timeout(TIMEOUT)?.entry().decode()?))
                        .collect()
                })
            }
            "share" => repeat(count, |turn| {
                let shared = node.shared();
                shared.set(key, &values[turn])?.wait_replicated(TIMEOUT)?;
                Ok(Vec::from_iter(shared.get(key)?))
            }),
            "subscribe" => {
                self.messages = Some(self.topic.subscribe());
                Ok(vec![])
            }
            "publish" => repeat(count, |turn| {
                self.topic.publish_timeout(&values[turn], TIMEOUT)?;
                Ok(vec![])
            }),
            "receive" => {
                let messages = self.messages.as_ref().ok_or("subscribe first")?;
                repeat(count, |_| match messages.recv_timeout(TIMEOUT)? {
                    Delivery::Message(message) => Ok(vec![message.decode()?]),
                    missed => Err(format!("{missed:?}").into()),
                })
            }
            "serve" => {
                self.service.add(PATTERN, |message: Json| Ok::<_, Failure>(message))?;
                Ok(vec![])
            }
            "discover" => {
                self.service.wait_for(PATTERN, TIMEOUT)?;
                Ok(vec![])
            }
            "call" => repeat(count, |turn| Ok(vec![self.service.act((PATTERN, &values[turn]))?])),
            _ => Err(format!("unknown action: {action}").into()),
        }
    }
}

/// Passes `work` the index of the value to use, and returns its last results.
fn repeat<T>(count: usize, mut work: impl FnMut(usize) -> Result<Vec<T>>) -> Result<Vec<T>> {
    let mut results = Vec::new();
    for left in (0..count).rev() {
        results = black_box(work(left % 2)?);
    }
    Ok(results)
}

/// Keeps the compiler from skipping the work that produced a value.
fn discard<T>(value: impl Sized) -> Vec<T> {
    black_box(value);
    Vec::new()
}

fn parse_all<T: DeserializeOwned>(texts: &[&str]) -> serde_json::Result<Vec<T>> {
    texts.iter().map(|text| serde_json::from_str(text)).collect()
}

/// Echoes lines on a Unix socket at `path`, and on a TCP socket, whose address it returns.
fn start_mirrors(path: &str) -> io::Result<String> {
    let local = UnixListener::bind(path)?;
    let network = TcpListener::bind("127.0.0.1:0")?;
    let addr = network.local_addr()?.to_string();
    thread::spawn(move || {
        for socket in local.incoming() {
            thread::spawn(move || mirror::<UnixStream>(socket?));
        }
    });
    thread::spawn(move || {
        for socket in network.incoming() {
            thread::spawn(move || {
                let socket = socket?;
                socket.set_nodelay(true)?;
                mirror(socket)
            });
        }
    });
    Ok(addr)
}

fn mirror<S: Read + Write>(socket: S) -> io::Result<()> {
    let mut socket = BufReader::with_capacity(BUFFER_BYTES, socket);
    let mut line = Vec::new();
    while socket.read_until(b'\n', &mut line)? > 0 {
        socket.get_mut().write_all(&line)?;
        line.clear();
    }
    Ok(())
}
