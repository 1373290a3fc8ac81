//! The environment variables that a node inside an application must not ignore.
//!
//! Such a node doesn't read the environment, because a child process would inherit its agent's name
//! and ports. For a few settings, it would then run in a way that the operator has ruled out, so it
//! refuses to start instead.
//!
//! Node.js has no native code, so bindings/node/unread-variables.js repeats these rules.
//! tests/front_ends.json keeps the two in step.

use std::ffi::{OsStr, OsString};

use grapevine_cluster::keyring::KeyFile;
use grapevine_cluster::settings::{NODE, PREFIX, check_spelling, has_content};
use grapevine_cluster::{Config, Error};
use grapevine_service::{SERVICE, ServiceConfig};

/// How an application says that it goes without a setting on purpose.
pub(crate) const NONE: &str = "[]";

/// These are one typo away from `PIN`, but are common names in their own right.
const UNRELATED: [&str; 2] = ["BIN", "PID"];

/// The settings that the application has passed.
pub(crate) struct Passed<'a> {
    pub(crate) node: &'a Config,
    pub(crate) service: &'a ServiceConfig,
    pub(crate) key_file: Option<&'a KeyFile>,
}

/// A setting whose variable can't be ignored.
#[derive(Debug)]
struct Rule {
    setting: &'static str,
    /// Whether the node would go without the setting, although it applies.
    is_missing: fn(&Passed<'_>) -> bool,
    /// What the node does without the setting.
    otherwise: &'static str,
    accepts_none: bool,
}

const RULES: [Rule; 4] = [
    Rule {
        setting: "key_file",
        is_missing: |it| it.key_file.is_none() && it.node.keyring.is_none(),
        otherwise: "run without encryption",
        accepts_none: false,
    },
    Rule {
        setting: "seed",
        is_missing: |it| it.node.seeds.is_empty(),
        otherwise: "start a new cluster",
        accepts_none: true,
    },
    Rule {
        setting: "data_dir",
        is_missing: |it| it.node.data_dir.is_none(),
        otherwise: "save nothing",
        accepts_none: true,
    },
    Rule {
        setting: "pin",
        is_missing: |it| {
            let listens = it.service.listen.is_some() || it.service.listen_plain.is_some();
            listens && it.service.pins.is_empty()
        },
        otherwise: "allow every action",
        accepts_none: false,
    },
];

/// The variables that ask for one of those settings.
#[derive(Clone, Debug)]
pub(crate) struct UnreadVariables(Vec<(String, &'static Rule)>);

impl UnreadVariables {
    pub(crate) fn among(variables: impl Iterator<Item = (OsString, OsString)>) -> UnreadVariables {
        let found = variables.filter_map(|(variable, value)| {
            let variable = variable.to_string_lossy().into_owned();
            let rule = rule_for(&variable, &value)?;
            Some((variable, rule))
        });
        UnreadVariables(found.collect())
    }

    /// Notes that the application goes without a setting. Returns `false` if it can't say so.
    pub(crate) fn decline(&mut self, setting: &str) -> bool {
        let is_allowed = RULES.iter().any(|rule| rule.setting == setting && rule.accepts_none);
        if is_allowed {
            self.0.retain(|(_, rule)| rule.setting != setting);
        }
        is_allowed
    }

    /// Fails if a variable asks for a setting that the node lacks.
    pub(crate) fn check(&self, passed: &Passed<'_>) -> Result<(), Error> {
        let ignored = self.0.iter().find(|(_, rule)| (rule.is_missing)(passed));
        let Some((variable, rule)) = ignored else { return Ok(()) };
        let Rule { setting, otherwise, .. } = rule;
        let mut problem = format!(
            "{variable} is set, but this node doesn't read it; pass `{setting}`, or to {otherwise}, \
             unset the variable"
        );
        if rule.accepts_none {
            problem += &format!(" or set `{setting}` to {NONE}");
        }
        Err(Error::config(setting, problem))
    }
}

/// Finds the setting that a variable names, or that the agent would take it to be a misspelling of.
fn rule_for(variable: &str, value: &OsStr) -> Option<&'static Rule> {
    if !has_content(value) || !variable.starts_with(PREFIX) {
        return None;
    }
    let variable = variable.to_ascii_uppercase();
    if UNRELATED.contains(&&variable[PREFIX.len()..]) {
        return None;
    }
    let of_node = NODE.iter().map(|field| &field.setting);
    let mut known = of_node.chain(SERVICE.iter().map(|field| &field.setting));
    let setting = match known.find(|setting| setting.variable() == variable) {
        Some(setting) => setting.name,
        None => {
            let names = RULES.map(|rule| rule.setting);
            check_spelling(&variable[PREFIX.len()..], value, &names).err()?.setting
        }
    };
    RULES.iter().find(|rule| rule.setting == setting)
}
