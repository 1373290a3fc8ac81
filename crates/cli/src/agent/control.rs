//! The control socket: the line protocol for clients on this machine.

use std::fmt::{self, Display};
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{FlockOperation, Mode, flock};
use rustix::process::{getegid, geteuid, getgroups, umask};

use crate::agent::mode::check_writable;
use crate::agent::running::Agent;
use crate::agent::state::quota::Client;
use crate::agent::{session, system};
use crate::failure::Failure;
use crate::place;
use crate::protocol::reply_line::ReplyLine;
use crate::protocol::{ReplyError, line};

/// How long to wait for a lock held by another starting agent, and how often to retry.
const LOCK_TIME: Duration = Duration::from_secs(2);
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// The pause after `accept` fails, which is usually due to too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A socket that is bound, but does not accept clients yet.
pub struct Control {
    listener: UnixListener,
    pub path: PathBuf,
    socket: Socket,
}

/// The socket file. Dropping this removes the file, unless another one has replaced it.
pub struct Socket {
    path: PathBuf,
    identity: Identity,
}

/// The group whose members may connect to the socket.
pub struct ControlGroup {
    id: u32,
    /// As the user wrote it.
    name: String,
}

impl ControlGroup {
    /// Looks up a group by name or numeric ID.
    pub fn find(name: &str) -> Result<ControlGroup, Failure> {
        let found = match name.parse() {
            Ok(id) => Ok(Some(id)),
            Err(_) => nix::unistd::Group::from_name(name).map(|group| Some(group?.gid.as_raw())),
        };
        match found {
            Ok(Some(id)) => Ok(ControlGroup { id, name: name.to_owned() }),
            Ok(None) => {
                Err(Failure::Usage(format!("--control-group {name}: there is no such group")))
            }
            Err(error) => Err(Failure::Failed(format!(
                "--control-group {name}: cannot look up the group: {error}"
            ))),
        }
    }

    /// Whether this process can give a new file to the group, or the file may inherit the group.
    fn can_have_files_in(&self, folder: &Path) -> bool {
        let mut own = getgroups().unwrap_or_default();
        own.push(getegid());
        let is_member = own.iter().any(|group| group.as_raw() == self.id);
        // On Linux, only a directory with the setgid bit passes on its group.
        let passes_on = |mode: u32| mode & 0o2000 != 0 || !cfg!(target_os = "linux");
        let may_inherit =
            fs::metadata(folder).is_ok_and(|it| it.gid() == self.id && passes_on(it.mode()));
        geteuid().is_root() || is_member || may_inherit
    }
}

impl Socket {
    /// Gives the socket to a group, and lets its members connect.
    fn admit(&self, group: &ControlGroup) -> io::Result<()> {
        // Sandboxes like our systemd unit forbid `chown`, even when it would change nothing.
        if fs::symlink_metadata(&self.path)?.gid() != group.id {
            lchown(&self.path, None, Some(group.id))?;
        }
        // Set the mode last, so that only the owner can connect until the group is right.
        fs::set_permissions(&self.path, fs::Permissions::from_mode(0o660))
    }
}

/// Identifies a file by device, inode and creation time, because inodes are reused.
type Identity = (u64, u64, Option<SystemTime>);

fn identity(path: &Path) -> io::Result<Identity> {
    fs::symlink_metadata(path).map(|is| (is.dev(), is.ino(), is.created().ok()))
}

impl Drop for Socket {
    fn drop(&mut self) {
        if identity(&self.path).is_ok_and(|is| is == self.identity) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Why there is no control socket.
#[derive(Debug)]
pub enum Refusal {
    /// Another agent serves it.
    Taken(String),
    NoPlace(String),
}

impl Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Refusal::Taken(text) | Refusal::NoPlace(text)) = self;
        f.write_str(text)
    }
}

impl Control {
    /// Binds the socket, replacing a stale one if necessary. Only this user and the members of
    /// `group` can connect.
    pub fn bind(path: PathBuf, group: Option<&ControlGroup>) -> Result<Control, Refusal> {
        let failed = |error| cannot_create(&path, &error);
        let folder = check_place(&path)?;
        // Without the lock, two agents that start at the same time could remove each other's
        // socket.
        let _lock = lock(folder).map_err(failed)?;
        remove_stale(&path)?;
        // This restricts the socket from the start. A group only gets access once it owns the
        // socket.
        let before = umask(Mode::from_raw_mode(0o177));
        let listener = UnixListener::bind(&path);
        umask(before);
        let listener = listener.map_err(failed)?;
        let identity = identity(&path).map_err(failed)?;
        let socket = Socket { path: path.clone(), identity };
        if let Some(group) = group {
            socket.admit(group).map_err(|error| cannot_admit(&path, group, &error))?;
        }
        Ok(Control { listener, socket, path })
    }

    /// Fails as [`Control::bind`] would, unless only another agent is in the way. It changes
    /// nothing.
    pub fn rehearse(path: &Path, group: Option<&ControlGroup>) -> Result<(), Refusal> {
        let folder = check_place(path)?;
        check_writable(folder).map_err(|error| cannot_create(path, &error))?;
        match group {
            Some(group) if !group.can_have_files_in(folder) => {
                Err(cannot_admit(path, group, &ErrorKind::PermissionDenied.into()))
            }
            _ => Ok(()),
        }
    }

    /// Accepts clients, each on its own thread, until the process exits.
    pub fn serve(self, agent: &Arc<Agent>) -> io::Result<Socket> {
        let (listener, agent) = (self.listener, agent.clone());
        thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || accept(&listener, &agent))?;
        Ok(self.socket)
    }
}

/// Checks that a socket may be created at this path, and returns its directory.
fn check_place(path: &Path) -> Result<&Path, Refusal> {
    if let Ok(Some(part)) = place::planted_part(path) {
        let problem = format!("{} belongs to another user", part.display());
        return Err(cannot_create(path, &io::Error::other(problem)));
    }
    if fs::symlink_metadata(path).is_ok_and(|is| !is.file_type().is_socket()) {
        return Err(not_a_socket(path));
    }
    SocketAddr::from_pathname(path).map_err(|error| cannot_create(path, &error))?;
    Ok(path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

fn cannot_create(path: &Path, error: &io::Error) -> Refusal {
    Refusal::NoPlace(format!(
        "cannot create the control socket {}: {error}; set --control to another path",
        path.display()
    ))
}

fn not_a_socket(path: &Path) -> Refusal {
    let shown = path.display();
    Refusal::NoPlace(format!("{shown} exists and is not a socket; set --control to another path"))
}

fn cannot_admit(path: &Path, group: &ControlGroup, error: &io::Error) -> Refusal {
    Refusal::NoPlace(format!(
        "cannot give the control socket {} to the group {}: {error}; run the agent as a member of \
         that group",
        path.display(),
        group.name
    ))
}

/// Locks a directory until the result is dropped. Returns `None` if the directory cannot be read.
///
/// Other users who can read the directory may hold the lock. They must not keep the agent from
/// starting, so this also returns `None` after a timeout.
fn lock(folder: &Path) -> io::Result<Option<fs::File>> {
    let file = match fs::File::open(folder) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
        file => file?,
    };
    let deadline = Instant::now() + LOCK_TIME;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from) {
            Ok(()) => return Ok(Some(file)),
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            Err(_) if Instant::now() >= deadline => return Ok(None),
            Err(_) => thread::sleep(LOCK_PAUSE),
        }
    }
}

/// Removes a socket left behind by an agent that is no longer running.
fn remove_stale(path: &Path) -> Result<(), Refusal> {
    let shown = path.display();
    let Ok(is) = fs::symlink_metadata(path) else { return Ok(()) };
    if !is.file_type().is_socket() {
        return Err(not_a_socket(path));
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(Refusal::Taken(format!(
            "another agent is using the control socket {shown}; stop it with `grapevine leave \
             --control {shown}`, or set --control to another path"
        ))),
        // The other agent was shutting down and has just removed the socket.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                let text = format!("cannot replace the stale socket {shown}: {error}; remove it");
                Err(Refusal::NoPlace(text))
            }
            _ => Ok(()),
        },
        Err(error) => {
            let text = format!(
                "cannot tell whether an agent is using {shown}: {error}; if not, remove it"
            );
            Err(Refusal::Taken(text))
        }
    }
}

fn accept(listener: &UnixListener, agent: &Arc<Agent>) {
    let mut warned = false;
    for stream in listener.incoming() {
        let served = stream.and_then(|stream| {
            let client = Client::new(system::peer_process(&stream));
            let Ok(share) = agent.quotas.connections.take(client, 1) else {
                return refuse(stream);
            };
            let agent = agent.clone();
            thread::Builder::new().name("client".to_owned()).spawn(move || {
                let _share = share;
                if let Err(error) = session::over_socket(&agent, client, stream) {
                    log::debug!("control connection failed: {error}");
                }
            })?;
            Ok(())
        });
        if let Err(error) = served {
            if !std::mem::replace(&mut warned, true) {
                log::warn!("cannot accept a connection on the control socket: {error}");
            }
            thread::sleep(ACCEPT_PAUSE);
        } else {
            warned = false;
        }
    }
}

fn refuse(mut stream: UnixStream) -> io::Result<()> {
    let text = "this process has used up its share of the agent's connections; close one";
    let error = ReplyError { not_run: true, ..ReplyError::new("too_many_connections", text) };
    // A client that does not read must not delay the others.
    stream.set_nonblocking(true)?;
    let reply = ReplyLine::new(serde_json::value::RawValue::NULL, Err(error));
    let _ = stream.write_all(line(&reply).as_bytes());
    Ok(())
}
