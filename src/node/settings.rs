//! Describes a node's settings for the log.

use crate::config::Config;
use crate::redact::hide_keys;

const SHOWN_SEEDS: usize = 8;

/// Lists the settings that differ from the defaults, apart from the name and the bound address.
/// Seed lookups and initial keys are only counted, because commands and values may be secret.
pub(super) fn describe(config: &Config) -> String {
    let default = Config::default();
    let mut parts = Vec::new();
    macro_rules! if_set {
        ($($field:ident),+) => {$(
            if let Some(value) = &config.$field {
                parts.push(format!("{} = {value:?}", stringify!($field)));
            }
        )+};
    }
    macro_rules! if_changed {
        ($($($field:ident).+),+) => {$(
            if config.$($field).+ != default.$($field).+ {
                let name = [$(stringify!($field)),+].join(".");
                let usual = &default.$($field).+;
                let value = &config.$($field).+;
                parts.push(format!("{name} = {value:?} (library default {usual:?})"));
            }
        )+};
    }
    if_set!(zone, data_dir, advertise, interface, batch_period);
    if_changed!(cluster, allow_plaintext, interval, fanout, grace, max_datagram, send_budget);
    if_changed!(detector.threshold, detector.tolerance, detector.isolation);
    if_changed!(limits.peers, limits.keys, limits.value_bytes, limits.map_bytes);
    if_changed!(limits.total_bytes, limits.transfer_datagrams, limits.events);
    let (seeds, more_seeds) = config.seeds.split_at(config.seeds.len().min(SHOWN_SEEDS));
    if !seeds.is_empty() {
        parts.push(format!("seed = {seeds:?}"));
    }
    for (what, count) in [
        ("more seeds", more_seeds.len()),
        ("seed commands or lookups", config.seed_lookups.len()),
        ("initial keys", config.initial.len()),
    ] {
        if count > 0 {
            parts.push(format!("{what}: {count}"));
        }
    }
    #[cfg(feature = "encryption")]
    if let Some(keyring) = &config.keyring {
        parts.push(format!("key IDs: {}", keyring.summary()));
    }
    if parts.is_empty() {
        return "the default settings".to_owned();
    }
    hide_keys(&parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed_lookup::SeedLookup;
    use crate::value::IntoValue;

    #[test]
    fn only_differences_are_listed_and_no_secrets() {
        let mut config = Config::default();
        assert_eq!(describe(&config), "the default settings");
        config.zone = Some("eu".to_owned());
        config.limits.keys = 400;
        config.initial.push(("token".to_owned(), "secret".into_value().unwrap()));
        config.seed_lookups.push(SeedLookup::new("secret", "secret".to_owned(), || Ok(Vec::new())));
        assert_eq!(
            describe(&config),
            "zone = \"eu\", limits.keys = 400 (library default 65536), seed commands or \
             lookups: 1, initial keys: 1"
        );
    }
}
