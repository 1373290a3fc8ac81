//! Where the control socket is by default, and whether a socket can be trusted.

use std::fs::{self, DirBuilder, Metadata};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use grapevine_cluster::DEFAULT_PORT;
use grapevine_cluster::settings::is_empty_variable;
use grapevine_cluster::support::find_planted;
use rustix::fs::{Access, access};
use rustix::process::{getegid, getgroups};

use crate::gossip_port;

/// The longest path of a Unix socket on macOS and the BSDs. Linux allows four bytes more.
const MAX_PATH_BYTES: usize = 103;

/// The control socket of an agent with this gossip port, or with the default one. It passes over
/// directories that can't hold it or that belong to another user, as `XDG_RUNTIME_DIR` does after
/// `su`.
pub fn default_control(port: Option<u16>) -> PathBuf {
    let name = socket_name(port);
    let is_writable = |folder: &PathBuf| access(folder, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    let runtime = runtime_folder().filter(is_writable);
    let is_trusted = |folder: &PathBuf| matches!(planted_part(folder), Ok(None));
    let temporary =
        Some(std::env::temp_dir()).filter(is_writable).filter(is_trusted).map(own_folder_in);
    // Once the agent has had to move there, it stays, because its clients do.
    let home = folder_at_home().filter(|folder| check_default(&folder.join(&name)).is_ok());
    let mut paths =
        runtime.into_iter().chain(home).chain(temporary).map(|folder| folder.join(&name));
    let usable = paths.find(|path| path.as_os_str().len() <= MAX_PATH_BYTES);
    let path = usable.unwrap_or_else(|| own_folder_in("/tmp").join(&name));
    let is_taken = check_default(&path).is_err_and(|error| error.kind() != ErrorKind::NotFound);
    folder_at_home().filter(|_| is_taken).map_or(path, |folder| folder.join(&name))
}

/// Returns the control socket that a client uses unless it is given one.
///
/// # Errors
/// Says which variable is unreadable, if that leaves it unclear which agent is meant.
pub fn find_control_socket() -> Result<PathBuf, String> {
    let given = std::env::var_os("GRAPEVINE_CONTROL").filter(|value| !is_empty_variable(value));
    if let Some(path) = given {
        return Ok(path.into());
    }
    let port = gossip_port::of_environment()?;
    let path = running_control(port);
    Ok(if port.is_none() { or_of_the_service(path, Path::new(SERVICE_CONTROL)) } else { path })
}

/// Connects to a control socket, unless another user could be standing in for the agent.
pub fn connect(control: &Path) -> io::Result<UnixStream> {
    check_control(control)?;
    UnixStream::connect(control)
}

/// Returns the control socket of this user's running agent. Its environment may differ: cron, for
/// example, does not set `XDG_RUNTIME_DIR`. If no agent is running, this returns the default path.
fn running_control(port: Option<u16>) -> PathBuf {
    let of_session = Path::new("/run/user").join(user().to_string());
    let others = [of_session, own_folder_in(std::env::temp_dir())];
    let folders = runtime_folder().into_iter().chain(others).chain(folder_at_home());
    let mut paths = folders.map(|folder| folder.join(socket_name(port)));
    let running = paths.find(|path| connect(path).is_ok());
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
    if is_running && connect(&own).is_err() { service.to_owned() } else { own }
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
    let folder = PathBuf::from(std::env::var_os("XDG_RUNTIME_DIR")?);
    let metadata = fs::metadata(&folder).ok()?;
    let is_own = metadata.uid() == user() && metadata.mode() & 0o002 == 0;
    (folder.is_absolute() && is_own).then_some(folder)
}

/// The directory to use if another user has taken the one in the temporary directory.
fn folder_at_home() -> Option<PathBuf> {
    let home = PathBuf::from(std::env::var_os("HOME")?);
    (home.is_absolute() && home.is_dir()).then(|| own_folder_in(home))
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
    check_default(control).map_err(|error| error.to_string())
}

/// Checks that a socket exists, and that another user can't be standing in for the agent. They
/// could take its path whenever the agent is down, so check before every connection.
pub fn check_control(control: &Path) -> io::Result<()> {
    check_default(control)?;
    let Some(part) = planted_part(control)? else { return Ok(()) };
    Err(io::Error::other(format!(
        "{} belongs to another user, and anyone could have put it there; if you trust it, connect \
         as that user, or give it to one of your groups (not group 0)",
        part.display()
    )))
}

/// Returns the part of a socket's path that another user could have planted, if there is one.
pub fn planted_part(path: &Path) -> io::Result<Option<PathBuf>> {
    // This user may have no access to the parents of the working directory.
    let working = std::env::current_dir().ok().filter(|it| path.is_relative() && it.exists());
    find_planted(&working.unwrap_or_default().join(path), is_shared_on_purpose)
}

/// Whether another user's file in a directory that is open to all may lead to the agent. The
/// containers of a pod share such a directory, but it lacks the sticky bit of `/tmp`.
fn is_shared_on_purpose(file: &Metadata, directory: &Metadata) -> bool {
    let is_sticky = directory.mode() & 0o1000 != 0;
    let mut own_groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
    // On macOS and the BSDs, every file in `/tmp` inherits group 0.
    let has_own_group = file.gid() != 0 && own_groups.any(|group| group.as_raw() == file.gid());
    !is_sticky || has_own_group
}

/// Checks that a socket's directory exists and is private, if it is this user's default one.
fn check_default(control: &Path) -> io::Result<()> {
    let Some(folder) = control.parent().filter(|folder| folder.ends_with(own_folder_in(""))) else {
        return Ok(());
    };
    let metadata = fs::symlink_metadata(folder)?;
    if metadata.is_dir() && metadata.uid() == user() && metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the directory {} is not private; set --control to another path",
        folder.display()
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::UnixListener;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn default_directory_has_to_be_private_at_every_connection() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = own_folder_in(temporary.path());
        let control = folder.join("s");
        assert!(check_control(&control).is_err());
        prepare_default(&control).unwrap();
        let _agent = UnixListener::bind(&control).unwrap();
        assert!(connect(&control).is_ok());
        fs::set_permissions(&folder, PermissionsExt::from_mode(0o777)).unwrap();
        assert!(connect(&control).is_err());
        let service = temporary.path().join("service");
        assert_eq!(or_of_the_service(control, &service), service);
    }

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
        // A child that another test is starting holds a copy of the listener until its exec.
        let deadline = Instant::now() + Duration::from_secs(60);
        while UnixStream::connect(&own).is_ok() {
            assert!(Instant::now() < deadline, "the socket is still open");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(own.exists());
        assert_eq!(or_of_the_service(own, &service), service);
    }
}
