//! The commands that print a stream: `events`, `watch`, `shared watch` and `subscribe`.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use super::link::Link;
use super::scope::Scope;
use super::{PART_BYTES, json_of, note, plain_text};
use crate::args::ClientArgs;
use crate::client::{Client, HEALTH, accepted};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::lines::wait_for_hang_up;
use crate::plain::{self, printable_json};

/// A subscriber that has heard nothing for this long asks whether the agent is still there.
const PROBE_AFTER: Duration = Duration::from_secs(5);
/// It reports an outage if the agent is then silent, or lost, for this long.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub enum Stream<'a> {
    Events,
    Changes { scope: Scope, prefix: &'a str },
    Messages { topic: &'a str },
}

/// Prints a stream, and resumes it whenever the agent restarts.
pub fn print(stream: Stream<'_>, args: &ClientArgs) -> Result<(), Failure> {
    // If there is no agent to begin with, the socket is probably wrong, so fail instead of waiting.
    let mut first = Client::connect(args.agent.control.as_deref())?;
    exit_when_unread()?;
    stream.explain_silence(&mut first)?;
    let mut link = Link::new(Some(first.path().to_owned()))?;
    drop(first);

    let mut known = Known::default();
    let mut resume = false;
    let mut pulse = matches!(stream, Stream::Messages { .. }).then(Pulse::heard);
    let mut out = BufWriter::new(io::stdout());
    loop {
        // Lines that have arrived together are printed together.
        if !link.client().is_some_and(|client| client.has_buffered_line()) {
            out.flush()?;
        }
        let is_new = link.connect(|client| {
            known.send(client)?;
            stream.request(client, resume)
        })?;
        if is_new && resume {
            link.report("reconnected to the agent");
        }
        resume |= is_new;
        if let Some(line) = link.wait(pulse.and_then(Pulse::deadline)) {
            if line.text("event").is_some_and(|kind| stream.includes(&kind)) {
                known.record(&line);
                stream.print_line(&line, args, &mut out)?;
            }
            pulse = pulse.and(Some(Pulse::heard()));
        } else if pulse.as_mut().is_some_and(|pulse| pulse.finds_outage(&mut link)) {
            stream.print_line(&json!({"event": "missed", "count": 0}).into(), args, &mut out)?;
        }
    }
}

/// Tells a quiet topic from an agent that is down, frozen, or back without its peers.
#[derive(Clone, Copy)]
enum Pulse {
    Heard(Instant),
    Awaited(Instant),
    Reported,
}

impl Pulse {
    fn heard() -> Pulse {
        Pulse::Heard(Instant::now())
    }

    fn deadline(self) -> Option<Instant> {
        match self {
            Pulse::Heard(at) => Some(at + PROBE_AFTER),
            Pulse::Awaited(since) => Some(since + OUTAGE_TIMEOUT),
            Pulse::Reported => None,
        }
    }

    /// Returns `true` once for each outage.
    fn finds_outage(&mut self, link: &mut Link) -> bool {
        let now = Instant::now();
        let is_due = self.deadline().is_some_and(|deadline| deadline <= now);
        match (*self, link.client()) {
            (Pulse::Heard(_), None) => *self = Pulse::Awaited(now),
            (Pulse::Heard(_), Some(client)) if is_due => {
                // If this fails, so does the next read.
                let _ = client.send(HEALTH);
                *self = Pulse::Awaited(now);
            }
            (Pulse::Awaited(_), _) if is_due => {
                *self = Pulse::Reported;
                return true;
            }
            _ => {}
        }
        false
    }
}

impl Stream<'_> {
    /// A later agent may send other kinds of events.
    fn includes(self, kind: &str) -> bool {
        match self {
            Stream::Events => true,
            Stream::Changes { .. } => kind == "change",
            Stream::Messages { .. } => kind == "message" || kind == "missed",
        }
    }

    /// Tells the user if there is a reason to expect no output.
    fn explain_silence(self, client: &mut Client) -> Result<(), Failure> {
        if client.request("health", &[])?.get("health") == "joining" {
            note("waiting for the agent to join; `grapevine wait-joined` shows the cause");
        }
        match self {
            Stream::Changes { scope, prefix } => scope.explain_empty_watch(client, prefix),
            Stream::Messages { topic } if topic.ends_with(['/', '#', '+', '>']) => {
                note(&format!("topics have no prefixes or wildcards, so only `{topic}` matches"));
            }
            Stream::Messages { .. } | Stream::Events => {}
        }
        Ok(())
    }

    fn request(self, client: &mut Client, resume: bool) -> Result<(), Failure> {
        let mut fields = vec![("resume", resume.into())];
        let name = match self {
            Stream::Events => "events",
            Stream::Changes { scope, prefix } => {
                fields.push(("prefix", prefix.into()));
                scope.watch_request()
            }
            Stream::Messages { topic } => {
                fields.push(("topic", topic.into()));
                "subscribe"
            }
        };
        // A subscription isn't confirmed until the agent has joined.
        client.remove_timeout()?;
        client.request(name, &fields).map(drop)
    }

    fn print_line(self, line: &Object, args: &ClientArgs, out: &mut impl Write) -> io::Result<()> {
        let text =
            match (self, line.get("count").as_u64().filter(|_| line.get("event") == "missed")) {
                _ if args.json => printable_json(line.to_string()),
                (Stream::Events | Stream::Changes { .. }, _) => plain::event(line),
                (Stream::Messages { .. }, None) => plain_text(json_of(line, "value")),
                (Stream::Messages { .. }, Some(count)) => {
                    out.flush()?;
                    note(&missed(count));
                    return Ok(());
                }
            };
        writeln!(out, "{text}")
    }
}

/// The entries that a watch has printed, as JSON, by peer and key. A new agent compares them with
/// its own, and reports only the differences.
#[derive(Default)]
struct Known(BTreeMap<[String; 2], String>);

impl Known {
    fn record(&mut self, line: &Object) {
        let Some(change) = line.text("change") else { return };
        let place = ["peer", "key"].map(|field| json_of(line, field).to_owned());
        if change == "removed" {
            self.0.remove(&place);
        } else {
            self.0.insert(place, line.to_string());
        }
    }

    fn send(&self, client: &mut Client) -> Result<(), Failure> {
        let mut entries = self.0.values().peekable();
        while let Some(first) = entries.next() {
            let mut request = format!(r#"{{"do":"known","entries":[{first}"#);
            while let Some(entry) = entries.next_if(|next| request.len() + next.len() < PART_BYTES)
            {
                request.push(',');
                request.push_str(entry);
            }
            accepted(client.exchange_text(&(request + "]}\n"))?)?;
        }
        Ok(())
    }
}

fn missed(count: u64) -> String {
    match count {
        0 => "some messages may have been missed".into(),
        1 => "missed 1 message".into(),
        _ => format!("missed {count} messages"),
    }
}

/// Exits once nothing is reading standard output. In `grapevine watch | head -1`, the shell waits
/// for this process, too.
fn exit_when_unread() -> io::Result<()> {
    if !io::stdout().is_terminal() {
        thread::Builder::new().name("hang-up".to_owned()).spawn(|| {
            wait_for_hang_up(&io::stdout());
            std::process::exit(0);
        })?;
    }
    Ok(())
}
