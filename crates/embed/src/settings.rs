//! Access to every setting by name, for command lines, configuration files and other languages.
//!
//! This combines the tables of the two libraries, and adds the initial keys, which need JSON.
//!
//! ```
//! use grapevine_embed::settings::Settings;
//!
//! let mut settings = Settings::default();
//! settings.set("interval", "500ms")?;
//! settings.set("limits.keys", "1000")?;
//! settings.set("set", "port=80")?;
//! let service = settings.start()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::ffi::OsString;

use grapevine_cluster::keyring::KeyFile;
pub use grapevine_cluster::settings::Setting;
use grapevine_cluster::settings::{Field, NODE, blank_seeds};
use grapevine_cluster::support::{ends_with_comment, leftover};
use grapevine_cluster::{Builder, Config, Error, Value};
use grapevine_service::{SERVICE, Service, ServiceBuilder, ServiceConfig, port_above};

use crate::json::entry_from_text;
use crate::unread_variables::{NONE, Passed, UnreadVariables};

/// The settings of a node and its service.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Settings {
    /// The node's settings.
    pub node: Config,
    /// The service's settings.
    pub service: ServiceConfig,
    /// The file containing the cluster's encryption keys.
    pub key_file: Option<KeyFile>,
    has_bind: bool,
    has_blank_seed: bool,
    /// Only a node inside an application has these.
    unread: Option<UnreadVariables>,
}

impl Settings {
    /// Describes every setting.
    pub fn all() -> impl Iterator<Item = &'static Setting> {
        NODE.iter().map(|field| &field.setting).chain(SERVICE.iter().map(|field| &field.setting))
    }

    /// The defaults for a node inside an application, which doesn't read the environment.
    ///
    /// If a `GRAPEVINE_` variable names or resembles `seed`, `key_file`, `data_dir` or, for a node
    /// that listens, `pin`, then [`start`](Settings::start) insists on that setting. To go without
    /// `seed` or `data_dir` anyway, set it to `[]`.
    pub fn for_application() -> Settings {
        Settings::with_variables(std::env::vars_os())
    }

    fn with_variables(variables: impl Iterator<Item = (OsString, OsString)>) -> Settings {
        Settings { unread: Some(UnreadVariables::among(variables)), ..Settings::default() }
    }

    /// Changes a setting, or appends to it if it is a list. An empty `text` is ignored, because
    /// environment variables are often set without a value. An empty `key_file`, `pin`, `data_dir`
    /// or `cluster` is an error, because it would turn a protection off or select another cluster.
    /// [`Settings::complete`] also refuses a list of seeds with only blank entries, because the node
    /// would start a cluster of its own.
    ///
    /// # Errors
    /// Returns [`Error::UnknownSetting`] if there is no such setting, or [`Error::Config`] if
    /// `text` can't be parsed.
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), Error> {
        if text == NONE
            && let Some(unread) = &mut self.unread
            && unread.decline(name)
        {
            return Ok(());
        }
        if let Ok(field) = Field::named(SERVICE, name) {
            let is_blank = field.setting.is_blank(text)?;
            return if is_blank { Ok(()) } else { field.set(&mut self.service, text) };
        }
        let field = Field::named(NODE, name)?;
        if field.setting.is_blank(text)? {
            self.has_blank_seed |= name == "seed";
            return Ok(());
        }
        match name {
            "key_file" => self.key_file = Some(KeyFile::new(text)),
            "set" => {
                let (key, value) =
                    initial_entry(text).map_err(|problem| field.setting.invalid(&problem))?;
                self.node.initial.push((key.to_owned(), value));
            }
            _ => field.set(&mut self.node, text)?,
        }
        self.has_bind |= name == "bind";
        Ok(())
    }

    /// Returns a setting's value, or `None` if it is unknown, unset or a list.
    pub fn value(&self, name: &str) -> Option<String> {
        if name == "key_file" {
            return Some(self.key_file.as_ref()?.path().display().to_string());
        }
        match Field::named(SERVICE, name) {
            Ok(field) => (field.show)(&self.service),
            Err(_) => (Field::named(NODE, name).ok()?.show)(&self.node),
        }
    }

    /// Derives `bind` from `listen` unless it was [set](Settings::set), and checks all settings.
    ///
    /// # Errors
    /// Returns [`Error::Config`] for the first invalid setting.
    pub fn complete(mut self) -> Result<Settings, Error> {
        if let Some(listen) = self.service.listen
            && !self.has_bind
        {
            self.node.bind = port_above(listen)?;
        }
        if self.has_blank_seed && self.node.seeds.is_empty() {
            return Err(blank_seeds());
        }
        self.node.check()?;
        self.service.check()?;
        Ok(self)
    }

    /// Starts the node and its service.
    ///
    /// # Errors
    /// Returns any error from [`Settings::complete`], [`KeyFile::load`] or
    /// [`ServiceBuilder::start`]. Returns [`Error::Config`] if a setting is missing, although
    /// [`Settings::for_application`] has found a variable that asks for it.
    pub fn start(self) -> Result<Service, Error> {
        let Settings { node, service, key_file, unread, .. } = self.complete()?;
        if let Some(unread) = unread {
            unread.check(&Passed {
                node: &node,
                service: &service,
                key_file: key_file.as_ref(),
            })?;
        }
        let mut gossip = Builder::from(node);
        if let Some(file) = key_file {
            gossip = gossip.key_file(file.path());
        }
        ServiceBuilder::from(service).gossip(gossip).start()
    }
}

/// Reads `KEY=VALUE`, unless an environment file has left something in it. JSON is explicit, so it
/// is taken as it is. Errors leave out the value, which may be secret.
fn initial_entry(text: &str) -> Result<(&str, Value), String> {
    let (key, value) = entry_from_text(text)?;
    let Some(typed) = text[key.len()..].strip_prefix('=') else { return Ok((key, value)) };
    let typed = typed.trim_end_matches('\r');
    let is_plain_line = value.as_str() == Some(typed) && !typed.trim().contains('\n');
    let is_quoted = typed.strip_prefix('\'').is_some_and(|rest| rest.ends_with('\''));
    let has_leftover = is_quoted || typed.trim() != typed || ends_with_comment(typed);
    let problem = match leftover(key) {
        Some(problem) => format!("the key {key:?} {problem}"),
        None if is_plain_line && has_leftover => format!(
            "{key}=… has white space or single quotes around its value, or a comment after it; \
             remove that"
        ),
        None => return Ok((key, value)),
    };
    Err(format!("{problem}, or write KEY:=JSON to keep the text as it is"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_application(variable: &str, seeds: &[&str]) -> Result<Service, Error> {
        let variables = [("GRAPEVINE_SEED".into(), variable.into())];
        let mut settings = Settings::with_variables(variables.into_iter());
        for seed in seeds {
            settings.set("seed", seed)?;
        }
        settings.start()
    }

    #[test]
    fn application_does_not_ignore_seeds_in_the_environment() {
        let error = start_application("127.0.0.1:1", &[]).unwrap_err().to_string();
        assert!(error.contains("GRAPEVINE_SEED is set"), "{error}");
        let error = start_application("127.0.0.1:1", &[""]).unwrap_err().to_string();
        assert!(error.contains("every entry is blank"), "{error}");
        assert!(start_application("127.0.0.1:1", &["127.0.0.1:2"]).is_ok());
        assert!(start_application("", &[]).is_ok());
    }

    #[test]
    fn only_an_application_can_declare_an_empty_list_of_seeds() {
        let alone = start_application("127.0.0.1:1", &[NONE]).unwrap();
        alone.wait_joined(std::time::Duration::from_secs(10)).unwrap();
        let mut of_agent = Settings::default();
        of_agent.set("seed", NONE).unwrap();
        assert!(of_agent.complete().is_err());
    }

    #[test]
    fn bare_port_is_no_address() {
        for name in ["bind", "advertise", "listen", "listen_plain"] {
            let error = Settings::default().set(name, "9100").unwrap_err().to_string();
            assert!(error.contains("`9100` is neither a hostname nor an IP address"), "{error}");
            let error = Settings::default().set(name, ":9100").unwrap_err().to_string();
            assert!(error.contains("has no host"), "{error}");
        }
    }

    #[test]
    fn no_setting_takes_what_an_environment_file_leaves_in() {
        // A key file is checked when it is opened, and a seed together with the other settings.
        for setting in Settings::all().filter(|setting| setting.name != "key_file") {
            let clean = match setting.form {
                "ADDR" | "HOST:PORT" => "127.0.0.9:77",
                "DURATION" => "77ms",
                "BOOL" => "false",
                "KEY=VALUE" => "role=web",
                "PATTERN" => "role:web",
                "HOST:PORT=PATTERN" => "127.0.0.9:77=role:web",
                _ => "77",
            };
            let read = |text: &str| {
                let mut settings = Settings::default();
                settings.set(setting.name, text)?;
                if setting.name == "seed" {
                    settings.node.check()?;
                }
                Ok::<_, Error>(format!("{settings:?} {:?}", settings.node.initial))
            };
            let expected = read(clean).unwrap();
            for form in ["\"_\"", "'_'", "“_”", "_ # note", "_ ", " _", "_\r", "_\n", "\u{feff}_"]
            {
                let text = form.replace('_', clean);
                assert!(read(&text).ok().is_none_or(|it| it == expected), "{setting:?}: {text:?}");
            }
        }
    }

    #[test]
    fn several_entries_in_one_text_are_refused() {
        for text in [
            "a=1,b=2",
            "role=web, rack=3",
            "a=1 service/web=2",
            "a=1;b:=2",
            "a=,b=2",
            "url=http://host/?x=1,role=web",
            "token=YWI=,role=web",
        ] {
            let error = Settings::default().set("set", text).unwrap_err().to_string();
            assert!(error.contains("looks like several keys"), "{error}");
        }
        for text in [
            "a=1,2",
            "a=host=db port=5432",
            r#"a="1,b=2""#,
            r#"a=["1,b=2"]"#,
            "a=-Xmx2g -Dlevel=3",
            "url=https://host/?fields=id,name&limit=10",
            "dn=ldap://host/dc=example,dc=com",
        ] {
            Settings::default().set("set", text).unwrap();
        }
        for text in ["a = 1", "a := 1"] {
            assert!(Settings::default().set("set", text).is_err());
        }
    }

    #[test]
    fn each_setting_changes_its_own_field_only() {
        for setting in Settings::all().filter(|setting| !setting.is_list()) {
            let text = match setting.form {
                "ADDR" => "127.0.0.9:77",
                "DURATION" => "77ms",
                "BOOL" if setting.name == "allow_plaintext" => "true",
                "BOOL" => "false",
                _ => "77",
            };
            let mut settings = Settings::default();
            settings.set(&setting.name.replace('.', "_"), text).unwrap();
            assert_eq!(settings.value(setting.name).as_deref(), Some(text));
            let default = Settings::default();
            let differs = |it: &&Setting| settings.value(it.name) != default.value(it.name);
            let changed: Vec<_> = Settings::all().filter(differs).map(|its| its.name).collect();
            assert_eq!(changed, [setting.name]);
        }
    }
}
