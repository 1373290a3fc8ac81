//! The default path of the control socket.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use grapevine::DEFAULT_PORT;
use rustix::fs::{Access, access};

/// The longest path of a Unix socket on macOS and the BSDs. Linux allows four bytes more.
const MAX_PATH_BYTES: usize = 103;

/// The control socket of an agent with this gossip port, or with the default one. It passes over
/// directories that can't hold it, such as another user's `XDG_RUNTIME_DIR` after `su`.
pub fn default_control(port: Option<u16>) -> PathBuf {
    let name = socket_name(port);
    let is_writable = |folder: &PathBuf| access(folder, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    let runtime = runtime_folder().filter(is_writable);
    let temporary = Some(std::env::temp_dir()).filter(is_writable).map(own_folder_in);
    let mut paths = runtime.into_iter().chain(temporary).map(|folder| folder.join(&name));
    let usable = paths.find(|path| path.as_os_str().len() <= MAX_PATH_BYTES);
    usable.unwrap_or_else(|| own_folder_in("/tmp").join(&name))
}

/// Returns the control socket that a client uses unless it is given one. Fails if the socket could
/// belong to another user's process.
pub fn find_control_socket() -> Result<PathBuf, String> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(path) = variable("GRAPEVINE_CONTROL") {
        return Ok(path.into());
    }
    let text = |name| variable(name)?.into_string().ok();
    let port = gossip_port(text("GRAPEVINE_BIND").as_deref(), text("GRAPEVINE_LISTEN").as_deref());
    let mut path = running_control(port);
    if port.is_none() {
        path = or_of_the_service(path, Path::new(SERVICE_CONTROL));
    }
    if path != Path::new(SERVICE_CONTROL) {
        check_default(&path)?;
    }
    Ok(path)
}

/// Returns the control socket of this user's running agent. Its environment may differ: cron, for
/// example, does not set `XDG_RUNTIME_DIR`. If no agent is running, this returns the default path.
fn running_control(port: Option<u16>) -> PathBuf {
    let of_session = Path::new("/run/user").join(user().to_string());
    let others = [of_session, own_folder_in(std::env::temp_dir())];
    let mut paths =
        runtime_folder().into_iter().chain(others).map(|folder| folder.join(socket_name(port)));
    let running =
        paths.find(|path| check_default(path).is_ok() && UnixStream::connect(path).is_ok());
    running.unwrap_or_else(|| default_control(port))
}

/// Returns the default socket of an agent on another port, next to a socket that is missing.
pub fn other_control(missing: &Path) -> Option<PathBuf> {
    let is_default = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("grapevine-") && name.ends_with(".sock")
    };
    let paths = fs::read_dir(missing.parent()?).ok()?.flatten().map(|entry| entry.path());
    paths.filter(is_default).min()
}

fn socket_name(port: Option<u16>) -> String {
    format!("grapevine-{}.sock", port.unwrap_or(DEFAULT_PORT))
}

fn user() -> u32 {
    rustix::process::getuid().as_raw()
}

/// The control socket of the agent that runs as a system service.
const SERVICE_CONTROL: &str = "/run/grapevine/control.sock";

/// Returns the path of the service's socket if this user runs no agent, but the system does.
fn or_of_the_service(own: PathBuf, service: &Path) -> PathBuf {
    // This user may not have access to the directory, in which case the error will say so.
    let is_running = service.parent().is_some_and(Path::exists);
    // An agent that was killed leaves its socket behind.
    if is_running && UnixStream::connect(&own).is_err() { service.to_owned() } else { own }
}

/// Returns the gossip port of an agent with these addresses. 0 stands for any free port, and `None`
/// for the default.
fn gossip_port(bind: Option<&str>, listen: Option<&str>) -> Option<u16> {
    let port = |addr: &str| match addr.parse::<IpAddr>() {
        Ok(_) => None,
        Err(_) => addr.rsplit_once(':')?.1.parse().ok(),
    };
    match (bind, listen) {
        (Some(bind), _) => port(bind),
        (None, Some(listen)) => port_above(port(listen)?),
        (None, None) => None,
    }
}

/// The default gossip port of an agent that accepts calls on this port.
pub fn port_above(port: u16) -> Option<u16> {
    if port == 0 { Some(0) } else { port.checked_add(1) }
}

/// The default address for gossip.
pub fn default_bind() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT))
}

fn own_folder_in(temporary: impl AsRef<Path>) -> PathBuf {
    temporary.as_ref().join(format!("grapevine-{}", user()))
}

/// The directory that the system provides for this user's sockets, if there is one.
fn runtime_folder() -> Option<PathBuf> {
    std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|folder| folder.is_absolute())
}

/// Creates the directory for a default control socket.
pub fn prepare_default(control: &Path) -> Result<(), String> {
    if let Some(folder) = control.parent().filter(|folder| !folder.exists()) {
        match DirBuilder::new().mode(0o700).create(folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(format!(
                    "cannot create the directory {}: {error}; set --control to another path",
                    folder.display()
                ));
            }
            _ => {}
        }
    }
    check_default(control)
}

/// Checks that only this user can access the default control socket's directory. Under a shared
/// temporary directory, another user could have created it first.
fn check_default(control: &Path) -> Result<(), String> {
    let Some(folder) =
        control.parent().filter(|folder| runtime_folder().as_deref() != Some(*folder))
    else {
        return Ok(());
    };
    match fs::symlink_metadata(folder) {
        Ok(is) if is.is_dir() && is.uid() == user() && is.mode() & 0o077 == 0 => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(_) => Err(format!(
            "the directory {} is not private; set --control to another path",
            folder.display()
        )),
        Err(error) => Err(format!(
            "cannot check the directory {}: {error}; set --control to another path",
            folder.display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn service_is_the_default_only_for_users_without_an_agent() {
        let folder = tempfile::tempdir().unwrap();
        let (own, service) = (folder.path().join("own"), folder.path().join("service/socket"));
        assert_eq!(or_of_the_service(own.clone(), &service), own);
        fs::create_dir(folder.path().join("service")).unwrap();
        assert_eq!(or_of_the_service(own.clone(), &service), service);
        let agent = UnixListener::bind(&own).unwrap();
        assert_eq!(or_of_the_service(own.clone(), &service), own);
        drop(agent);
        assert!(own.exists());
        assert_eq!(or_of_the_service(own, &service), service);
    }
}
