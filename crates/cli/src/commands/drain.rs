//! The `drain` and `undrain` commands.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use grapevine_embed::whole_milliseconds;

use super::shared_write::{signed, user_name};
use super::write::{self, ROUTE_TIMEOUT};
use super::{nothing, print};
use crate::args::ClientArgs;
use crate::client::{Client, Field, refused};
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::logging::note;
use crate::plain::{printable, spelled_out};
use crate::protocol::SERVICE_PREFIX;

/// How long the member has to withdraw its keys before they are reported as remaining.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

const RUNNING_CALLS: &str = "It may still be running calls. To see them, check RUNNING in `grapevine \
                             stats` on that member, or its metric \
                             grapevine_service_pattern_requests_in_progress. Both leave out a \
                             handler that has passed its call's deadline.";

/// Takes a member out of service, and reports what still depends on it.
pub fn drain(
    member: &str,
    text: Option<&str>,
    ttl: Option<Duration>,
    args: &ClientArgs,
) -> Result<(), Failure> {
    if ttl.is_some_and(|ttl| ttl.is_zero()) {
        return Err(Failure::Usage("--ttl is zero; to end a drain, use `undrain`".to_owned()));
    }
    let text = text.filter(|text| !text.is_empty());
    let signature = signed(&user_name(), text).map_err(|error| Failure::Failed(error.message))?;
    let fields = vec![
        ("peer", member.into()),
        ("note", signature.into()),
        ("ttl_ms", ttl.map(whole_milliseconds).into()),
    ];
    let (sender, receiver) = mpsc::channel();
    let mut reply = write::run(&args.agent, ROUTE_TIMEOUT, move |writer| {
        let timeout = ("timeout_ms", whole_milliseconds(writer.time_left()).into());
        let found =
            writer.client.exchange("find", &[("prefix", SERVICE_PREFIX.into()), timeout])?;
        if found.has("error") {
            return Ok(found);
        }
        // Nobody receives this if the command has given up.
        let _ = sender.send((writer.client.path().to_owned(), keys_in(&found)));
        writer.write("drain_member", fields)
    });
    let (Some(name), Ok((control, before))) = (reply.text("name"), receiver.try_recv()) else {
        return print(args, reply, refused, nothing);
    };
    let remains = Client::connect(Some(&control))
        .and_then(|mut client| Remains::find(&mut client, &name, &before));
    let remains = remains.map_err(|failure| {
        let problem = failure.text().unwrap_or_default();
        Failure::Failed(format!("{name} is drained, but what depends on it is unknown: {problem}"))
    })?;
    reply.insert("sole_patterns", Field::of(&remains.sole_patterns).0);
    reply.insert("sole_fallbacks", Field::of(&remains.sole_fallbacks).0);
    reply.insert("remaining_keys", Field::of(&remains.remaining_keys).0);
    reply.insert("sole_keys", Field::of(&remains.sole_keys).0);
    reply.insert("same_ip_members", Field::of(&remains.same_ip_members).0);
    print(args, reply, refused, |_| remains.lines(&name))?;
    for key in &remains.sole_keys {
        note(&printable(&format!("no other host in service has the key `{key}`")));
    }
    Ok(())
}

pub fn undrain(member: &str, args: &ClientArgs) -> Result<(), Failure> {
    let fields = vec![("peer", member.into())];
    let reply = write::run(&args.agent, ROUTE_TIMEOUT, |it| it.write("undrain_member", fields));
    print(args, reply, refused, |reply| {
        vec![printable(&format!("{} is not drained", reply.text("name").unwrap_or_default()))]
    })
}

/// What still depends on a drained member.
struct Remains {
    /// Its patterns that no member in service offers, and whose calls no fallback in service takes.
    sole_patterns: BTreeSet<String>,
    /// Its other patterns that no member in service offers as a fallback, although it does.
    sole_fallbacks: BTreeSet<String>,
    /// Its keys under [`SERVICE_PREFIX`] that it hasn't withdrawn.
    remaining_keys: BTreeSet<String>,
    /// Its keys under that prefix, withdrawn or not, that no member in service has.
    sole_keys: BTreeSet<String>,
    /// The members in service that offer actions at its IP address, and so would stop with its host.
    same_ip_members: BTreeSet<String>,
}

/// A member's name, and one of its keys or patterns.
type Held = (String, String);

impl Remains {
    fn find(client: &mut Client, name: &str, before: &[Held]) -> Result<Remains, Failure> {
        let of_member = |all: &[Held]| -> BTreeSet<String> {
            all.iter().filter(|(member, _)| member == name).map(|(_, it)| it.clone()).collect()
        };
        let deadline = Instant::now() + WITHDRAWAL_TIME;
        let mut keys = service_keys(client)?;
        while !of_member(&keys).is_empty() && Instant::now() < deadline {
            thread::sleep(POLL);
            keys = service_keys(client)?;
        }
        let members = client.request("members", &[])?;
        let drained = members.objects("members").filter(|member| member.has("drained"));
        let drained = BTreeSet::from_iter(drained.filter_map(|member| member.text("name")));
        let without_others = |mut own: BTreeSet<String>, all: &[Held]| {
            for (_, it) in
                all.iter().filter(|(member, _)| member != name && !drained.contains(member))
            {
                own.remove(it);
            }
            own
        };
        let services = client.request("services", &[])?;
        let sole = |field| {
            let offered = patterns(&services, field);
            without_others(of_member(&offered), &offered)
        };
        let remaining_keys = of_member(&keys);
        let mut sole_patterns = BTreeSet::new();
        for pattern in sole("patterns") {
            if !has_fallback_in_service(client, &pattern)? {
                sole_patterns.insert(pattern);
            }
        }
        Ok(Remains {
            sole_fallbacks: &sole("fallbacks") - &sole_patterns,
            sole_patterns,
            sole_keys: without_others(&of_member(before) | &remaining_keys, &keys),
            remaining_keys,
            same_ip_members: &providers_beside(name, &members, &services) - &drained,
        })
    }

    fn lines(&self, name: &str) -> Vec<String> {
        let mut lines = vec![format!("{name} is drained")];
        let lists = [
            (
                "It still gets calls for these patterns, which no member in service can take:",
                &self.sole_patterns,
            ),
            (
                "It is the only fallback for these patterns, so it may still get the calls of \
                 absent patterns that hide them:",
                &self.sole_fallbacks,
            ),
            (
                "It still has these keys, because only an agent's announced keys are withdrawn:",
                &self.remaining_keys,
            ),
            (
                "These members at the same IP address offer actions, and aren't drained:",
                &self.same_ip_members,
            ),
        ];
        for (title, items) in lists.into_iter().filter(|(_, items)| !items.is_empty()) {
            lines.push(title.to_owned());
            lines.extend(items.iter().map(|item| format!("  {}", spelled_out(item))));
        }
        lines.push(RUNNING_CALLS.to_owned());
        lines.iter().map(|line| printable(line)).collect()
    }
}

/// Returns the other members that offer actions at a member's IP address. A loopback address
/// doesn't count, because the whole cluster is on one host then.
fn providers_beside(name: &str, members: &Object, services: &Object) -> BTreeSet<String> {
    let ip_of = |it: &Object| Some(it.text("peer")?.parse::<SocketAddr>().ok()?.ip());
    // An earlier member with this name may still be listed, at another address.
    let member = members
        .objects("members")
        .filter(|it| it.get("name") == name && it.get("duplicate") != true)
        .max_by_key(|it| it.get("state") == "alive");
    let Some(ip) = member.as_ref().and_then(ip_of).filter(|ip| !ip.is_loopback()) else {
        return BTreeSet::new();
    };
    let offers_actions = |it: &Object| it.items("patterns").next().is_some();
    let beside = services.objects("services").filter(|it| ip_of(it) == Some(ip));
    beside.filter(offers_actions).filter_map(|it| it.text("name")).filter(|it| it != name).collect()
}

/// Asks the agent where a pattern's own message would go.
fn has_fallback_in_service(client: &mut Client, pattern: &str) -> Result<bool, Failure> {
    let reply = client.exchange("route", &[("message", pattern.into())])?;
    let fallback = reply.object("chosen").filter(|it| it.get("as_fallback") == true);
    Ok(fallback.is_some_and(|it| it.objects("providers").any(|it| it.get("drained") != true)))
}

fn service_keys(client: &mut Client) -> Result<Vec<Held>, Failure> {
    Ok(keys_in(&client.request("find", &[("prefix", SERVICE_PREFIX.into())])?))
}

fn keys_in(reply: &Object) -> Vec<Held> {
    reply.objects("found").filter_map(|it| it.text("name").zip(it.text("key"))).collect()
}

fn patterns(services: &Object, field: &str) -> Vec<Held> {
    let offers = |service: Object| {
        let name = service.text("name").unwrap_or_default();
        let patterns = service.items(field).filter_map(json_text::string);
        Vec::from_iter(patterns.map(|pattern| (name.clone(), pattern)))
    };
    services.objects("services").flat_map(offers).collect()
}
