//! The files in a data directory. PROTOCOL.md specifies their format.

use std::io;

use siphasher::sip::SipHasher13;

use crate::member::PeerAddr;

/// The remembered peers.
pub(crate) const PEERS: &str = "peers";
/// A full snapshot of the shared keys.
pub(crate) const FULL: &str = "shared-keys";
/// The records that have changed since the full snapshot.
pub(crate) const RECENT: &str = "shared-keys-recent";

/// The first line of the peers file if the node required encryption.
pub(crate) const ENCRYPTION_REQUIRED: &str = "encryption require\n";

/// The problem with a directory that is locked.
pub(crate) const IN_USE: &str =
    "another node is using it; stop that node, or give each node its own `data_dir`";

const MAGIC: &[u8] = b"GVDD";
const VERSION: u8 = 1;

/// The contents of one file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Contents {
    /// The number of the full snapshot that this file is, or builds on.
    pub(crate) serial: u64,
    /// The wall clock at the time of the save, in milliseconds since 1970.
    pub(crate) saved_ms: u64,
    pub(crate) body: Vec<u8>,
}

impl Contents {
    pub(super) fn encode(self, cluster: &str) -> Vec<u8> {
        let parts = [
            MAGIC,
            &[VERSION, cluster.len() as u8],
            cluster.as_bytes(),
            &self.serial.to_be_bytes(),
            &self.saved_ms.to_be_bytes(),
        ];
        let header = parts.concat();
        // The body may be many megabytes, so it stays in its buffer.
        let mut bytes = self.body;
        bytes.reserve_exact(header.len() + size_of::<u64>());
        let body_len = bytes.len();
        bytes.extend_from_slice(&header);
        bytes.copy_within(..body_len, header.len());
        bytes[..header.len()].copy_from_slice(&header);
        bytes.extend_from_slice(&checksum(&bytes));
        bytes
    }

    /// Returns the name of the file's cluster, and its contents.
    fn decode(name: &str, bytes: &[u8]) -> Result<(String, Contents), String> {
        let damaged = || damaged(name);
        let (checked, expected) = bytes.split_last_chunk().ok_or_else(damaged)?;
        if checksum(checked) != *expected {
            return Err(damaged());
        }
        let Some([version, cluster_len, rest @ ..]) = checked.strip_prefix(MAGIC) else {
            return Err(damaged());
        };
        if *version != VERSION {
            return Err(format!(
                "the file `{name}` has format version {version}, but this release only reads \
                 version {VERSION}; run the release that wrote it, or use an empty directory"
            ));
        }
        let (owner, rest) = rest.split_at_checked(usize::from(*cluster_len)).ok_or_else(damaged)?;
        let (serial, rest) = rest.split_first_chunk().ok_or_else(damaged)?;
        let (saved_ms, body) = rest.split_first_chunk().ok_or_else(damaged)?;
        let contents = Contents {
            serial: u64::from_be_bytes(*serial),
            saved_ms: u64::from_be_bytes(*saved_ms),
            body: body.to_vec(),
        };
        Ok((String::from_utf8_lossy(owner).into_owned(), contents))
    }
}

/// What a node finds in its data directory when it starts.
#[derive(Debug, Default)]
pub(crate) struct Saved {
    pub(crate) peers: Option<String>,
    pub(crate) full: Option<Contents>,
    pub(crate) recent: Option<Contents>,
}

impl Saved {
    /// Reads and verifies the files. The error says what is wrong and what to do about it.
    pub(crate) fn load(
        cluster: &str,
        read: &dyn Fn(&str) -> io::Result<Vec<u8>>,
    ) -> Result<Saved, String> {
        let load = |name| match read(name) {
            Ok(bytes) => match Contents::decode(name, &bytes)? {
                // A package starts the agent before anyone has named its cluster. As long as there
                // are no shared keys, nothing can be lost or mixed up.
                (owner, contents) if owner == cluster || name == PEERS => Ok(Some(contents)),
                (_, contents) if contents.body.is_empty() => Ok(None),
                (owner, _) => Err(format!(
                    "it belongs to the cluster {owner:?}, but this node is in {cluster:?}; correct \
                     `cluster`, or remove the files `{FULL}`, `{RECENT}` and `{PEERS}` (to keep the \
                     shared keys, first start with the old name and run `grapevine shared list \
                     --json`)"
                )),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read the file `{name}`: {}", explain(&error))),
        };
        let peers = load(PEERS)?.map(|file| String::from_utf8_lossy(&file.body).into_owned());
        let full = load(FULL)?;
        let recent = load(RECENT)?;
        let serial = full.as_ref().map_or(0, |full| full.serial);
        if recent.as_ref().is_some_and(|recent| recent.serial > serial) {
            return Err(format!(
                "the file `{FULL}` is missing, or older than the one that `{RECENT}` builds on; \
                 put it back, or move `{RECENT}` away too"
            ));
        }
        // A crash can leave the changes to an earlier snapshot behind. They may contain values
        // whose tombstones are gone by now.
        Ok(Saved { peers, full, recent: recent.filter(|recent| recent.serial == serial) })
    }

    /// The addresses of the remembered peers.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = PeerAddr> {
        let lines = self.peers.as_deref().unwrap_or_default().lines();
        lines.filter_map(|line| line.split(' ').find_map(|word| word.parse().ok()))
    }
}

/// Describes a damaged file, and what to do about it.
pub(crate) fn damaged(name: &str) -> String {
    let outcome = match name {
        PEERS => "find the cluster through its seeds (if it is encrypted, check `key_file` first)",
        _ => "get the shared keys from the other members (if there are none, import a backup)",
    };
    let others = if name == FULL { " (along with `shared-keys-recent`, if it exists)" } else { "" };
    format!(
        "the file `{name}` is damaged; move it away{others} and start again, and the node will \
         {outcome}"
    )
}

/// Describes an I/O error, with advice for the common ones.
pub(crate) fn explain(error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "; free up some disk space",
        io::ErrorKind::ReadOnlyFilesystem => "; make the disk writable, or use another `data_dir`",
        io::ErrorKind::PermissionDenied => {
            "; make the node's user the owner of the directory and its files"
        }
        _ => "",
    };
    format!("{error}{advice}")
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    SipHasher13::new().hash(bytes).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(serial: u64) -> Contents {
        Contents { serial, saved_ms: 2, body: b"body".to_vec() }
    }

    #[test]
    fn layout_matches_the_specification() {
        let bytes = contents(1).encode("c");
        assert!(bytes.starts_with(b"GVDD\x01\x01c\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02body"));
        assert_eq!(Contents::decode(FULL, &bytes), Ok(("c".to_owned(), contents(1))));
    }

    #[test]
    fn every_changed_byte_and_every_truncation_is_damage() {
        let bytes = contents(1).encode("c");
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(Contents::decode(FULL, &changed), Err(damaged(FULL)));
            assert_eq!(Contents::decode(FULL, &bytes[..index]), Err(damaged(FULL)));
        }
    }

    #[test]
    fn later_version_is_not_mistaken_for_damage() {
        let mut bytes = b"GVDD\x02anything".to_vec();
        bytes.extend(checksum(&bytes));
        assert!(Contents::decode(FULL, &bytes).unwrap_err().contains("format version 2"));
    }

    #[test]
    fn recent_changes_count_only_with_their_own_snapshot() {
        let load = |serial| {
            Saved::load(
                "c",
                &|name| Ok(contents(if name == FULL { serial } else { 2 }).encode("c")),
            )
        };
        assert!(load(1).unwrap_err().contains("is missing, or older"));
        assert!(load(2).unwrap().recent.is_some());
        assert!(load(3).unwrap().recent.is_none());
    }
}
