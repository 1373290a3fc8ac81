//! The files that tell a node process how to resolve hostnames.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use tempfile::TempDir;

/// How long a lookup waits for a DNS server that doesn't answer.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

const LOCALHOST: &str = "127.0.0.1 localhost\n";

/// Replacements for `/etc/hosts` and `/etc/resolv.conf`. The DNS server is the host itself.
pub struct Resolver {
    directory: TempDir,
}

impl Resolver {
    pub fn new() -> Resolver {
        let directory = TempDir::new().unwrap();
        let seconds = LOOKUP_TIMEOUT.as_secs();
        let settings = format!("nameserver 127.0.0.1\noptions timeout:{seconds} attempts:1\n");
        fs::write(directory.path().join("resolv.conf"), settings).unwrap();
        fs::write(directory.path().join("hosts"), LOCALHOST).unwrap();
        Resolver { directory }
    }

    pub fn add(&self, hostname: &str, ip: IpAddr) {
        let path = self.directory.path().join("hosts");
        let known = fs::read_to_string(&path).unwrap();
        fs::write(path, format!("{known}{ip} {hostname}\n")).unwrap();
    }

    /// Returns a command that runs its arguments with these files. Run it with `ip netns exec`,
    /// which keeps the mounts private to the process.
    pub fn wrapper(&self) -> Vec<String> {
        let script = r#"mount --bind "$0/hosts" /etc/hosts &&
            mount --bind "$0/resolv.conf" /etc/resolv.conf && exec "$@""#;
        let directory = self.directory.path().to_str().unwrap();
        ["sh", "-c", script, directory].map(str::to_owned).into()
    }
}
