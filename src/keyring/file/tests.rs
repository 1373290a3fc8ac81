//! Tests for reading, writing and watching key files.

#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
#[cfg(unix)]
use std::process::Command;
#[cfg(unix)]
use std::sync::atomic::AtomicBool;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use tempfile::TempDir;

use super::*;
use crate::Node;
use crate::event::EventFilter;
use crate::keyring::{Encryption, SecretKey};

const LOOK: Duration = Duration::from_millis(10);

/// Waits for a condition that no event reports.
fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !holds() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out: {what}");
        std::thread::sleep(LOOK);
    }
}

fn key() -> SecretKey {
    SecretKey::generate().unwrap()
}

fn file_in(folder: &TempDir) -> KeyFile {
    KeyFile::new(folder.path().join("keys"))
}

/// Writes to the file without replacing it.
fn write(file: &KeyFile, text: impl AsRef<[u8]>) {
    if !file.path().exists() {
        file.create(&Keyring::new(key())).unwrap();
    }
    fs::write(file.path(), text).unwrap();
}

fn refused(file: &KeyFile) -> String {
    let error = file.load().unwrap_err().to_string();
    let before = format!("key file {}: ", file.path().display());
    error.strip_prefix(&before).unwrap_or_else(|| panic!("{error}")).to_owned()
}

#[test]
fn saved_file_can_be_loaded_by_its_owner_only() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    let mut keyring = Keyring::new(key()).with_encryption(Encryption::Send);
    file.create(&keyring).unwrap();
    assert_eq!(file.load().unwrap(), keyring);
    #[cfg(unix)]
    let mode = || fs::metadata(file.path()).unwrap().permissions().mode() & 0o7777;
    #[cfg(unix)]
    assert_eq!(mode(), 0o600);
    let error = file.create(&Keyring::new(key())).unwrap_err().to_string();
    assert!(error.contains("the file exists"), "{error}");
    assert_eq!(file.load().unwrap(), keyring);
    keyring.add(key()).unwrap();
    // `save` corrects the mode.
    #[cfg(unix)]
    fs::set_permissions(file.path(), fs::Permissions::from_mode(0o644)).unwrap();
    file.save(&keyring).unwrap();
    assert_eq!(file.load().unwrap(), keyring);
    #[cfg(unix)]
    assert_eq!(mode(), 0o600);
    assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    let nowhere = KeyFile::new(folder.path().join("none/keys"));
    for error in [
        nowhere.save(&Keyring::new(key())).unwrap_err(),
        nowhere.create(&Keyring::new(key())).unwrap_err(),
    ] {
        assert!(error.to_string().contains("cannot write the file: "), "{error}");
    }
}

#[test]
#[cfg(unix)]
fn links_are_followed() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    file.create(&Keyring::new(key())).unwrap();
    let link = KeyFile::new(folder.path().join("link"));
    symlink("keys", link.path()).unwrap();
    assert_eq!(link.load().unwrap(), file.load().unwrap());
    let other = Keyring::new(key());
    link.save(&other).unwrap();
    assert_eq!(file.load().unwrap(), other);
    assert!(link.path().symlink_metadata().unwrap().is_symlink());
}

#[test]
#[cfg(unix)]
fn files_that_other_users_can_access_are_rejected() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    file.create(&Keyring::new(key())).unwrap();
    for mode in [0o650, 0o644, 0o660, 0o604, 0o620, 0o601, 0o777] {
        fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
        let error = refused(&file);
        assert!(error.contains(&format!("(mode 0{mode:o}); run `chmod 600` on it")), "{error}");
    }
    for mode in [0o600, 0o700] {
        fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
        file.load().unwrap();
    }
    fs::set_permissions(file.path(), fs::Permissions::from_mode(0o640)).unwrap();
    let is_of_root = fs::metadata(file.path()).unwrap().uid() == 0;
    assert_eq!(file.load().is_ok(), is_of_root);
}

#[test]
#[cfg(unix)]
fn saving_keeps_the_group_and_the_mode() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    file.create(&Keyring::new(key())).unwrap();
    let access = || fs::metadata(file.path()).map(|it| (it.gid(), it.mode())).unwrap();
    // Only root may share the file with a group.
    let is_shared = std::os::unix::fs::chown(file.path(), Some(0), Some(1)).is_ok();
    let mode = if is_shared { 0o640 } else { 0o400 };
    fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
    let before = access();
    file.save(&Keyring::new(key())).unwrap();
    assert_eq!(access(), before);
}

#[test]
#[cfg(target_os = "linux")]
fn saving_keeps_the_acl_or_its_absence() {
    use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
    const NAME: &str = "system.posix_acl_access";
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    file.create(&Keyring::new(key())).unwrap();
    // A version, and then the rights of the owner, user 1, the group, the mask and others.
    let mut acl = vec![2, 0, 0, 0];
    for (tag, rights) in [(1, 6), (2, 4), (4, 0), (16, 0), (32, 0)] {
        acl.extend([tag, 0, rights, 0, 1, 0, 0, 0]);
    }
    if setxattr(file.path(), NAME, &acl, XattrFlags::empty()).is_err() {
        // `eprintln` would print to the captured output.
        let line = b"SKIPPED: this file system has no ACLs\n";
        return std::io::Write::write_all(&mut std::io::stderr(), line).unwrap();
    }
    file.save(&Keyring::new(key())).unwrap();
    assert_eq!(getxattr(file.path(), NAME, &mut [0; 100]), Ok(acl.len()));

    removexattr(file.path(), NAME).unwrap();
    setxattr(folder.path(), "system.posix_acl_default", &acl, XattrFlags::empty()).unwrap();
    file.save(&Keyring::new(key())).unwrap();
    assert!(getxattr(file.path(), NAME, &mut [0; 100]).is_err());
}

#[test]
fn invalid_files_are_rejected() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    assert!(refused(&file).starts_with("the file does not exist; "));
    write(&file, "");
    assert!(refused(&file).starts_with("there is no key in the file; "));
    write(&file, "\nsecret\n");
    assert!(refused(&file).starts_with("line 2 is not a key; "));
    let comments = "#".repeat(64 << 10);
    write(&file, &comments);
    assert!(refused(&file).starts_with("there is no key in the file; "));
    write(&file, comments + "#");
    assert!(refused(&file).starts_with("the file is 65537 bytes long (the limit is 65536); "));
    assert_eq!(refused(&KeyFile::new(folder.path())), "not a regular file");
}

#[test]
#[cfg(unix)]
fn pipes_and_devices_are_rejected() {
    let folder = TempDir::new().unwrap();
    let pipe = KeyFile::new(folder.path().join("pipe"));
    assert!(Command::new("mkfifo").arg(pipe.path()).status().unwrap().success());
    assert_eq!(refused(&pipe), "not a regular file");
    assert_eq!(refused(&KeyFile::new("/dev/null")), "not a regular file");
    let error = Node::builder().key_file(pipe.path()).start().unwrap_err().to_string();
    assert!(error.ends_with("not a regular file"), "{error}");
}

#[test]
fn valid_change_is_applied_and_invalid_one_is_not() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    let (old, new) = (Keyring::new(key()), Keyring::new(key()));
    file.create(&old).unwrap();
    let node = Node::builder().start().unwrap();
    let watch = file.watch(&node, LOOK).unwrap();
    assert_eq!(node.security().keyring(), Some(old.clone()));
    file.save(&new).unwrap();
    until("the new key is used", || node.security().keyring() == Some(new.clone()));
    // Write to the same file, with the same length.
    write(&file, format!("{}\n", old.primary().to_base64().as_str()));
    until("the old key is used", || node.security().keyring() == Some(old.clone()));
    #[cfg(unix)]
    for bad in ["nonsense", ""] {
        let assert_refused = || {
            // The watcher reads a file once it has seen it twice. `reload` makes sure of a read.
            std::thread::sleep(LOOK * 10);
            assert!(watch.reload().is_err());
            assert_eq!(node.security().keyring(), Some(old.clone()));
        };
        write(&file, bad);
        assert_refused();
        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o644)).unwrap();
        write(&file, format!("{}\n", new.primary().to_base64().as_str()));
        assert_refused();
        // A corrected mode counts as a change too.
        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o600)).unwrap();
        until("the repaired file is used", || node.security().keyring() == Some(new.clone()));
        file.save(&old).unwrap();
        until("the old key is used", || node.security().keyring() == Some(old.clone()));
    }
    fs::remove_file(file.path()).unwrap();
    // On Windows, a removed file keeps its name while the watch has it open.
    until("the name is free", || file.create(&new).is_ok());
    until("the new file is used", || node.security().keyring() == Some(new.clone()));
    watch.reload().unwrap();
}

#[test]
fn key_changes_are_written_to_the_file() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    let (old, new) = (key(), key());
    file.create(&Keyring::new(old.clone())).unwrap();
    let node = Node::builder().key_file(file.path()).start().unwrap();
    let watch = file.watch(&node, LOOK).unwrap();
    let ring = |held: &mut Option<Keyring>| held.take().ok_or(Error::Stopped);
    let change = |change: &dyn Fn(&mut Keyring) -> Result<(), Error>| {
        watch.change(|held| {
            let mut keyring = ring(held)?;
            let result = change(&mut keyring);
            *held = Some(keyring);
            result
        })
    };
    change(&|keyring| keyring.add(new.clone()).map(drop)).unwrap();
    assert_eq!(Some(file.load().unwrap()), node.security().keyring());
    change(&|keyring| keyring.use_key(new.id()).map(drop)).unwrap();
    change(&|keyring| keyring.remove(old.id())).unwrap();
    assert_eq!(node.security().keyring(), Some(Keyring::new(new.clone())));
    assert_eq!(Some(file.load().unwrap()), node.security().keyring());
    assert!(change(&|keyring| keyring.remove(new.id())).is_err());
    assert_eq!(Some(file.load().unwrap()), node.security().keyring());
    // A change does not overwrite another process's edits.
    write(&file, "nonsense");
    let error = change(&|keyring| keyring.add(old.clone()).map(drop)).unwrap_err().to_string();
    assert!(error.contains("try again") || error.contains("repair the file"), "{error}");
    until("the file is checked", || {
        let error = change(&|keyring| keyring.add(old.clone()).map(drop)).unwrap_err().to_string();
        error.contains("line 1 is not a key")
            && error.ends_with("repair the file before you change keys")
    });
    assert_eq!(fs::read(file.path()).unwrap(), b"nonsense");
    assert_eq!(node.security().keyring(), Some(Keyring::new(new.clone())));
    write(&file, format!("{}\n", old.to_base64().as_str()));
    until("the repaired file is used", || {
        node.security().keyring() == Some(Keyring::new(old.clone()))
    });
    // A node without keys leaves the file as it is.
    watch.change(|held| Ok(held.take())).unwrap();
    assert_eq!((node.security().keyring(), file.load().unwrap()), (None, Keyring::new(old)));
}

/// Panics whenever a watch logs a warning.
#[cfg(unix)]
struct PanickingLogger;

#[cfg(unix)]
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

#[cfg(unix)]
impl log::Log for PanickingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.level() == log::Level::Warn {
            HAS_PANICKED.store(true, Ordering::SeqCst);
            panic!("deliberate panic of this test");
        }
    }

    fn flush(&self) {}
}

/// The file cannot be opened for a while, because the process has too many open files. The limit
/// and the logger are process-wide, so the test runs in a child process.
#[test]
#[cfg(unix)]
fn watch_survives_passing_errors_and_panicking_loggers() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    const IS_CHILD: &str = "GRAPEVINE_TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_none() {
        let name = std::thread::current().name().unwrap().to_owned();
        // On Linux, `current_exe` needs /proc.
        let program =
            std::env::current_exe().unwrap_or_else(|_| std::env::args_os().next().unwrap().into());
        let done =
            Command::new(program).args(["--exact", &name]).env(IS_CHILD, "1").output().unwrap();
        let output = String::from_utf8_lossy(&done.stdout);
        assert!(done.status.success() && output.contains(" 1 passed"), "{output}");
        return;
    }
    let folder = TempDir::new().unwrap();
    let (file, next) = (file_in(&folder), KeyFile::new(folder.path().join("next")));
    let (old, new) = (Keyring::new(key()), Keyring::new(key()));
    file.create(&old).unwrap();
    next.create(&new).unwrap();
    let nodes = [(); 2].map(|()| Node::builder().start().unwrap());
    let _watch = file.watch(&nodes[0], LOOK).unwrap();
    let asked = file.watch(&nodes[1], Duration::from_secs(3_600)).unwrap();

    log::set_logger(&PanickingLogger).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    fs::rename(next.path(), file.path()).unwrap();
    until("the file cannot be read", || HAS_PANICKED.load(Ordering::SeqCst));
    let error = asked.reload().unwrap_err().to_string();
    assert!(error.contains("cannot read the file"), "{error}");
    setrlimit(Resource::Nofile, limit).unwrap();

    until("the new key is used", || nodes[0].security().keyring() == Some(new.clone()));
    asked.reload().unwrap();
    assert_eq!(nodes[1].security().keyring(), Some(new));
}

/// Two programs add keys at the same time, and none is lost.
#[test]
fn concurrent_changes_of_two_programs_are_kept() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    file.create(&Keyring::new(key())).unwrap();
    let nodes = [(); 2].map(|()| Node::builder().start().unwrap());
    // With such a long interval, neither watch notices the other's changes by polling.
    let watches =
        nodes.each_ref().map(|node| file.watch(node, Duration::from_secs(3_600)).unwrap());
    let added = [(); 6].map(|()| key());
    std::thread::scope(|scope| {
        for (watch, keys) in watches.iter().zip(added.chunks(3)) {
            scope.spawn(move || {
                for key in keys {
                    let add = |held: &mut Option<Keyring>| {
                        held.as_mut().ok_or(Error::Stopped)?.add(key.clone())
                    };
                    assert!(watch.change(add).unwrap());
                }
            });
        }
    });
    let saved = file.load().unwrap();
    assert!(added.iter().all(|key| saved.keys().any(|other| other == key)), "{saved:?}");
}

/// Any user who can read the directory can lock it.
#[test]
fn a_lock_that_is_never_released_does_not_block_changes() {
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    file.create(&Keyring::new(key())).unwrap();
    let node = Node::builder().start().unwrap();
    let watch = file.watch(&node, LOOK).unwrap();
    let lock = open_lock(file.path()).unwrap();
    lock.lock().unwrap();
    let (changed, outcome) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let add = |held: &mut Option<Keyring>| held.as_mut().ok_or(Error::Stopped)?.add(key());
        for _ in 0..2 {
            changed.send(watch.change(add)).unwrap();
        }
    });
    let next = || outcome.recv_timeout(Duration::from_secs(60)).expect("the change ends");
    let error = next().unwrap_err().to_string();
    assert!(error.contains("another program holds the lock"), "{error}");
    drop(lock);
    assert!(next().unwrap());
}

/// A watch does not keep the node running, and either may stop first.
#[test]
fn a_watch_ends_when_it_is_dropped_or_the_node_stops() {
    static LOOKS: AtomicUsize = AtomicUsize::new(0);
    let folder = TempDir::new().unwrap();
    let file = file_in(&folder);
    let (old, new) = (Keyring::new(key()), Keyring::new(key()));
    file.create(&old).unwrap();
    let node = Node::builder().start().unwrap();
    let started = Instant::now();
    let hour = Duration::from_secs(3600);
    drop(file.watch(&node, hour).unwrap());
    let watch = file.watch(&node, hour).unwrap();
    let events = node.subscribe(EventFilter::all());
    // This was the last handle.
    drop(node);
    assert_eq!(events.iter().last().map(|event| event.kind()), Some(crate::EventKind::Stopped));
    drop(watch);
    let node = Node::builder().start().unwrap();
    let watch = file.watch(&node, Duration::ZERO).unwrap();
    node.stop();
    file.save(&new).unwrap();
    assert!(matches!(
        watch.change(|_| Ok(LOOKS.fetch_add(1, Ordering::SeqCst))),
        Err(Error::Stopped)
    ));
    drop(watch);
    assert!(matches!(file.watch(&node, LOOK), Err(Error::Stopped)));
    assert_eq!((node.security().keyring(), LOOKS.load(Ordering::SeqCst)), (Some(old), 0));
    assert!(started.elapsed() < hour / 60);
}
