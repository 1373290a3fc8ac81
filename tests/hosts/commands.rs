//! The system's tools `ip`, `nft`, `tc` and `kill`.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Runs `ip` with these arguments, separated by spaces, and returns its output.
///
/// # Errors
/// The error output of `ip`.
pub fn ip(arguments: &str) -> Result<String, String> {
    run(Command::new("ip").args(arguments.split_whitespace()), "")
}

/// Limits the rate at which a device sends, and drops what would wait for longer than `queue`.
///
/// # Errors
/// The error output of `tc`.
pub fn shape(namespace: &str, device: &str, kbits: u32, queue: Duration) -> Result<(), String> {
    let bucket = format!("tbf rate {kbits}kbit burst 3000 latency {}ms", queue.as_millis());
    let arguments = format!("-n {namespace} qdisc replace dev {device} root {bucket}");
    run(Command::new("tc").args(arguments.split_whitespace()), "").map(drop)
}

/// Runs an `nft` script in a namespace.
///
/// # Errors
/// The error output of `nft`.
pub fn nft(namespace: &str, script: &str) -> Result<String, String> {
    run(Command::new("ip").args(["netns", "exec", namespace, "nft", "-f", "-"]), script)
}

/// Returns the number of packets that a named counter in a namespace has counted.
///
/// # Errors
/// The error output of `nft`, or that the counter does not exist.
pub fn packets(namespace: &str, table: &str, counter: &str) -> Result<u64, String> {
    let words =
        ["netns", "exec", namespace, "nft", "-j", "list", "counter", "inet", table, counter];
    let text = run(Command::new("ip").args(words), "")?;
    let json: serde_json::Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let objects = json["nftables"].as_array().into_iter().flatten();
    let packets = objects.filter_map(|object| object["counter"]["packets"].as_u64()).next();
    packets.ok_or_else(|| format!("no counter {counter} in {text}"))
}

/// Sets a parameter below `/proc/sys/net` in a namespace.
///
/// # Errors
/// The error output of the shell.
pub fn set_net(namespace: &str, name: &str, value: u32) -> Result<(), String> {
    let line = format!("echo {value} > /proc/sys/net/{name}");
    run(Command::new("ip").args(["netns", "exec", namespace, "sh", "-c", &line]), "").map(drop)
}

/// Sends a signal, such as `STOP`, to a process that this test started.
///
/// # Errors
/// The error output of `kill`.
pub fn signal(process: u32, signal: &str) -> Result<(), String> {
    run(Command::new("kill").args([format!("-{signal}"), process.to_string()]), "").map(drop)
}

fn run(command: &mut Command, input: &str) -> Result<String, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("{command:?}: {error}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command that does not read its input reports the reason in its error output.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{command:?} {input}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
