//! `grapevine announce`: holds a key while the process runs and its check passes.
//!
//! The key lasts as long as the connection that announced it, so this command keeps a connection
//! open while the check passes, and closes it otherwise.

use std::time::{Duration, Instant};

use grapevine_service::Drained;
use serde_json::json;

use crate::args::AnnounceArgs;
use crate::client::{Client, Field, HEALTH, field_of, refused};
use crate::commands::discovery::Stop;
use crate::commands::discovery::check::{Check, Health};
use crate::commands::link::{Link, earliest};
use crate::commands::values;
use crate::failure::Failure;
use crate::json_text::Object;
use crate::protocol::{SERVICE_PREFIX, line};

/// How often to check whether the agent is a duplicate.
const NAME_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Runs until a signal arrives, or until the agent refuses the key for good.
pub fn run(args: AnnounceArgs) -> Result<(), Failure> {
    let mut check = Check::new(&args)?;
    let mut announcer = Announcer {
        value: values::read_for(&args.key, args.value)?,
        key: args.key,
        link: Link::new(args.agent.control)?,
        stamp: None,
        name_check: None,
    };
    let stop = Stop::on_signal(&announcer.link)?;
    while !stop.is_requested() {
        match check.as_mut().map_or(&Health::Passing, |check| check.advance(&announcer.link)) {
            Health::Passing => announcer.hold()?,
            Health::Failing(why) => announcer.withdraw(&format!("the check failed: {why}")),
            Health::Unknown => {}
        }
        announcer.wait(check.as_ref().and_then(Check::deadline));
    }
    announcer.withdraw("this process is stopping");
    Ok(())
}

struct Announcer {
    key: String,
    value: Field,
    /// The connection that holds the key.
    link: Link,
    /// Identifies the current announcement to a restarted agent.
    stamp: Option<u64>,
    /// When to ask whether the agent is a duplicate. `None` once it has joined under its own name.
    name_check: Option<Instant>,
}

impl Announcer {
    /// Announces the key unless the agent has it already. Fails only if a retry would not help.
    fn hold(&mut self) -> Result<(), Failure> {
        let mut is_latest = true;
        let is_new = self.link.connect(|client| {
            match self.stamp {
                Some(stamp) => is_latest = restore(client, &self.key, &self.value, stamp)?,
                None => self.stamp = Some(announce(client, &self.key, &self.value)?),
            }
            Ok(())
        })?;
        if !is_latest {
            return Err(Failure::Failed(format!(
                "`{}` was overwritten or deleted after the agent restarted; restart this command \
                 to announce it again",
                self.key
            )));
        }
        if is_new {
            self.name_check = Some(Instant::now());
        }
        self.check_name();
        Ok(())
    }

    fn wait(&mut self, next_check: Option<Instant>) {
        let name_check = self.link.client().and(self.name_check);
        let Some(line) = self.link.wait(earliest([next_check, name_check])) else { return };
        if line.has("health") {
            self.report(&line);
        } else if let Some(client) = self.link.client() {
            // A drain may have changed. Waiting for the reply here would skip the next change. If
            // sending fails, so does the next read.
            let _ = client.send(HEALTH);
        }
    }

    /// Reports on the key until the agent has joined under its own name. From then on, only a drain
    /// can hide the key.
    fn check_name(&mut self) {
        let is_due = self.name_check.is_some_and(|time| time <= Instant::now());
        let Some(client) = self.link.client().filter(|_| is_due) else { return };
        self.name_check = Some(Instant::now() + NAME_CHECK_PERIOD);
        let Ok(health) = client.request("health", &[]) else { return };
        if health.get("health") != "joining" && health.get("duplicate") == false {
            self.name_check = None;
            if self.key.starts_with(SERVICE_PREFIX) {
                // If this fails, so does the next read.
                let watch = json!({"do": "shared_watch", "prefix": Drained::key_prefix()});
                let _ = client.send(&line(&watch));
            }
        }
        self.report(&health);
    }

    /// Says whether the other members can see the key, judging by the agent's health.
    fn report(&mut self, health: &Object) {
        let is_duplicate = health.get("health") != "joining" && health.get("duplicate") == true;
        let status = if is_duplicate {
            "hidden, because another member is using this agent's name; stop that member, or give \
             the agent another --name"
                .to_owned()
        } else if health.get("drained") == true && self.key.starts_with(SERVICE_PREFIX) {
            let name = health.text("name").unwrap_or_default();
            format!("held back, because {name} is drained; `grapevine undrain` ends the drain")
        } else {
            "announced".to_owned()
        };
        self.link.report(&format!("`{}` is {status}", self.key));
    }

    fn withdraw(&mut self, reason: &str) {
        self.link.close();
        self.stamp = None;
        self.link.report(&format!("`{}` is not announced, because {reason}", self.key));
    }
}

/// Returns the announcement's stamp.
fn announce(client: &mut Client, key: &str, value: &Field) -> Result<u64, Failure> {
    field_of(client.request("announce", &[("key", key.into()), ("value", value.clone())])?, "stamp")
}

/// Repeats an announcement. Returns `false` if someone has written the key since.
fn restore(client: &mut Client, key: &str, value: &Field, stamp: u64) -> Result<bool, Failure> {
    let mut entry = Object::from(json!({"key": key, "stamp": stamp, "announced": true}));
    entry.insert("value", &value.0);
    let reply = client.request("restore", &[("entries", Field::list(&[entry.to_string()]))])?;
    let failed = reply.objects("failed").next();
    match failed.and_then(|failed| failed.object("error")) {
        None => Ok(true),
        Some(error) if error.get("code") == "superseded" => Ok(false),
        Some(error) => Err(refused(&error)),
    }
}
