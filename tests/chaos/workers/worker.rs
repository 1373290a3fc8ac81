//! The Rust worker of the chaos test. `../README.md` describes what every worker does.

use std::error::Error;
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, RwLock, mpsc};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{env, panic, process, thread};

use grapevine_cluster::Node;
use grapevine_embed::settings::Settings;
use grapevine_service::{ActError, Context, Failure, Service};
use serde_json::{Value, json};
use signal_hook::consts::SIGTERM;

static NAME: LazyLock<String> = LazyLock::new(|| variable("CHAOS_WORKER"));
static LEDGER: LazyLock<File> =
    LazyLock::new(|| File::options().append(true).open(variable("CHAOS_LEDGER")).unwrap());
static SERVICE: OnceLock<Service> = OnceLock::new();
/// Each call holds a read lock, so that the process can wait for all of them before it exits.
static CALLS: RwLock<()> = RwLock::new(());
const WAIT: Duration = Duration::from_secs(10);

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::Builder::new().parse_filters("warn").init();
    let terminated = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGTERM, Arc::clone(&terminated))?;
    let mut settings = Settings::default();
    for setting in variable("CHAOS_SETTINGS").split(' ') {
        let (name, value) = setting.split_once('=').ok_or("a setting lacks its value")?;
        settings.set(name, value)?;
    }
    let service = settings.start()?;
    let service = SERVICE.get_or_init(|| service);
    for pattern in env::args().skip(1) {
        service.add(pattern.clone(), move |message| handle(&pattern, message))?;
    }

    let (operations, queue) = mpsc::channel();
    thread::spawn(move || {
        for command in io::stdin().lines().map_while(Result::ok) {
            if matches!(command.split(' ').next(), Some("set" | "delete" | "list" | "publish")) {
                operations.send(command).unwrap();
            } else {
                thread::spawn(move || call(&command));
            }
        }
        process::exit(1);
    });
    share(service.node(), queue)?;
    record("ready", "-", json!({}));

    while !terminated.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(20));
    }
    thread::sleep(Duration::from_secs(1));
    if let Err(error) = service.leave(Duration::from_secs(15)) {
        eprintln!("{error}");
    }
    let _no_calls = CALLS.write();
    process::exit(0)
}

/// Watches the shared keys, subscribes, and starts to carry out the operations in `commands`.
fn share(node: &Node, commands: mpsc::Receiver<String>) -> Result<(), grapevine_cluster::Error> {
    record("following", "-", json!({}));
    let shared = node.shared();
    let topic = node.topic("chaos")?;
    let changes = shared.watch("");
    let deliveries = topic.subscribe();
    node.wait_joined(3 * WAIT)?;
    record("subscribed", "-", json!({}));
    thread::spawn(move || {
        for change in changes.iter() {
            record("changed", "-", json!(change));
        }
    });
    thread::spawn(move || {
        for delivery in deliveries.iter() {
            record("delivered", "-", json!(delivery));
        }
    });

    thread::spawn(move || {
        for command in commands {
            let words: Vec<&str> = command.split(' ').collect();
            let [verb, id, key] = words[..] else { panic!("{command}") };
            let value: u64 = id.parse().unwrap();
            let outcome = match verb {
                "set" => shared.set(key, value).and_then(|write| write.wait_replicated(WAIT)),
                "delete" => shared.delete(key).and_then(|write| write.wait_replicated(WAIT)),
                "publish" => topic.publish(value),
                _ => Ok(()),
            };
            let report = outcome.and_then(|()| match verb {
                "list" => Ok(json!({ "entries": shared.list("")? })),
                _ => Ok(json!({})),
            });
            let report = match report {
                Ok(report) => report,
                Err(error) => {
                    json!({ "error": { "code": error.code(), "message": error.to_string() } })
                }
            };
            record("done", id, report);
        }
    });
    Ok(())
}

fn call(command: &str) -> Result<(), ActError> {
    let words: Vec<&str> = command.splitn(6, ' ').collect();
    let [verb, timeout, option, action, pool, plan] = words[..] else { panic!("{command}") };
    let id = plan.split(' ').next().unwrap();
    let pattern = format!("chaos:{action},pool:{pool}");
    let mut data: Value = serde_json::from_str(&variable("CHAOS_DATA")).unwrap();
    data["plan"] = plan.into();
    let call = SERVICE.wait().call((pattern.as_str(), data)).timeout(milliseconds(timeout));
    let call = match option {
        "idempotent" => call.idempotent(),
        "shard" => call.shard(id),
        "detached" => call.detached(),
        "prior" => call.prior(),
        _ => call,
    };

    let _under_way = CALLS.read();
    record("issued", id, json!({}));
    let outcome = match verb {
        "tell-all" => call.tell_all().map(|sent| json!({ "sent": sent })),
        "act-all" => call.act_all::<Value>().map(|answers| json!({ "answers": answers })),
        _ => call.send::<Value>().map(|mut result| {
            if let Some(fields) = result.as_object_mut() {
                fields.remove("padding");
            }
            json!({ "result": result })
        }),
    };
    let report = outcome.clone().unwrap_or_else(|error| {
        json!({ "error": {
            "code": error.code(),
            "message": error.to_string(),
            "not_run": error.is_not_run(),
            "details": error.details(),
        }})
    });
    record("ended", id, report);
    outcome.map(drop)
}

fn handle(pattern: &str, message: Value) -> Result<Value, Failure> {
    let plan = message["plan"].as_str().unwrap();
    let words: Vec<&str> = plan.splitn(4, ' ').collect();
    let [id, behavior, number, rest] = words[..] else { panic!("{plan}") };
    if behavior == "refuse" {
        record("refused", id, json!({}));
        return Err(Failure::new("chaos", "refused").not_run());
    }
    let time_left = Context::current().unwrap().time_left();
    record("started", id, json!({ "left": time_left.as_millis(), "pattern": pattern }));
    let _run = Run(id);

    let mut result = json!({ "id": id, "by": *NAME, "pattern": pattern });
    let is_victim = rest == *NAME;
    match behavior {
        "sleep" | "late" | "hang" => thread::sleep(milliseconds(number)),
        "fail" => return Err(Failure::new("chaos", "failed")),
        "fail-on" if is_victim => return Err(Failure::new("chaos", "broken")),
        "hang-on" if is_victim => thread::sleep(milliseconds(number)),
        "fail-on" | "hang-on" => thread::sleep(Duration::from_millis(20)),
        "throw" => match number.parse::<u32>()? % 3 {
            0 => panic!("chaos"),
            1 => panic::panic_any(7),
            _ => return Err(io::Error::other("\0\n\u{2028}").into()),
        },
        "large" | "oversized" => result["padding"] = "x".repeat(number.parse()?).into(),
        "unencodable" => result = json!("neither an object nor an array"),
        "nest" => {
            thread::sleep(milliseconds(number));
            call(rest)?;
        }
        "exit" => process::exit(3),
        _ => {}
    }
    Ok(result)
}

/// Records the end of a handler, even if it panics.
struct Run<'a>(&'a str);

impl Drop for Run<'_> {
    fn drop(&mut self) {
        record("finished", self.0, json!({}));
    }
}

fn record(event: &str, id: &str, data: Value) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    let line = format!("{now:.3} {} {event} {id} {data}\n", *NAME);
    (&*LEDGER).write_all(line.as_bytes()).unwrap();
}

fn milliseconds(number: &str) -> Duration {
    Duration::from_millis(number.parse().unwrap())
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run .ci/chaos"))
}
