//! A service's settings as text, for its builder, the agent and the bindings.

use grapevine_cluster::settings::{
    ADDRESS, BOOLEAN, COUNT, DURATION, Field, Syntax, name, read_variable,
};
use grapevine_cluster::support::{check_host, leftover};
use grapevine_cluster::{Error, setting_fields};

use crate::config::ServiceConfig;
use crate::pattern::Pattern;

/// A service's settings. Not public API.
#[doc(hidden)]
pub const SERVICE: &[Field<ServiceConfig>] = setting_fields! {
    "listen", ADDRESS => listen,
        "Accept calls from other members at this TCP address. Port 0 picks a free port.";
    "service.advertise", ADDRESS => advertise,
        "The address that other members send calls to, if it differs from `listen`. When \
         listening on all interfaces, the default is the node's advertised IP address.";
    "listen_plain", ADDRESS => listen_plain,
        "Accept unencrypted calls at this TCP address, even if encryption is on. This is for \
         callers outside the cluster, such as Seneca services. Prefer an address that only \
         this host can reach.";
    "pin", PATTERNS => pins,
        "Accept only remote calls that match this pattern, such as role:api.";
    "fallback", PATTERNS => fallbacks,
        "Let the action with exactly this pattern take the calls of more specific patterns that \
         no provider takes.";
    "client", CLIENTS => clients,
        "Send matching calls to a service outside the cluster, such as a Seneca service.";
    "service.timeout", DURATION => timeout,
        "The default timeout for calls, 1ms to 24h.";
    "service.prefer_zone", BOOLEAN => prefer_zone,
        "Send calls to providers in this node's `zone`, as long as one of them is working.";
    "service.workers", COUNT => workers,
        "The maximum number of concurrent calls per action, 1 to 1024.";
    "service.queue", COUNT => queue,
        "The maximum number of calls per action that can wait for a worker, 1 to 1048576.";
    "service.message_bytes", COUNT => message_bytes,
        "The maximum message size in bytes, 1 KiB to 1 GiB.";
    "service.buffered_bytes", COUNT => buffered_bytes,
        "The memory budget for messages in bytes, four times `service.message_bytes` to 1 TiB.";
    "service.connections", COUNT => connections,
        "The maximum number of incoming connections, 1 to 65536.";
    "service.connect_timeout", DURATION => connect_timeout,
        "The timeout for opening a connection, 1ms to 1min.";
};

impl ServiceConfig {
    /// Takes the fallbacks from `GRAPEVINE_FALLBACK`, unless there are some already. Every service
    /// reads this variable, so that an operator can declare them for an unchanged application.
    pub(crate) fn read_fallbacks(&mut self) -> Result<(), Error> {
        let Some(text) = read_variable("fallback")?.filter(|_| self.fallbacks.is_empty()) else {
            return Ok(());
        };
        let field = Field::named(SERVICE, "fallback")?;
        for value in field.setting.values(&text)? {
            field.set(self, value)?;
        }
        Ok(())
    }
}

const PATTERNS: Syntax<Vec<Pattern>> = Syntax {
    form: "PATTERN",
    parse: |patterns, text| {
        patterns.push(pattern(text)?);
        Ok(())
    },
    show: |_| None,
};
const CLIENTS: Syntax<Vec<(String, Pattern)>> = Syntax {
    form: "HOST:PORT=PATTERN",
    parse: |clients, text| {
        let advice = "write HOST:PORT=PATTERN, like 10.0.0.7:10201=role:api";
        let (addr, pin) =
            text.split_once('=').ok_or_else(|| format!("{text}: missing `=`; {advice}"))?;
        let addr = name(addr.trim())?;
        check_host(&addr)?;
        clients.push((addr, pattern(pin)?));
        Ok(())
    },
    show: |_| None,
};

fn pattern(text: &str) -> Result<Pattern, String> {
    // The parser understands ASCII quotes, but would take others, or a byte order mark, as text.
    let is_understood = text.trim().starts_with(|c: char| c.is_ascii() || c.is_alphanumeric());
    if let Some(problem) = leftover(text.trim()).filter(|_| !is_understood) {
        return Err(format!("{text:?} {problem}"));
    }
    text.trim().parse().map_err(|error| format!("{text}: {error}"))
}
