//! The size of a thread's stack.
//!
//! glibc puts a copy of the program's static thread-local storage on every stack, and takes that
//! space out of the requested size. Other systems allocate it separately.

/// The standard library's default, which `RUST_MIN_STACK` overrides.
const USUAL_BYTES: usize = 2 << 20;

/// The size to request, so that a thread can use `usable` bytes, or else the usual amount.
pub(super) fn size_for(usable: Option<usize>) -> usize {
    let configured = || std::env::var("RUST_MIN_STACK").ok()?.parse().ok();
    let usable = usable.or_else(configured).unwrap_or(USUAL_BYTES);
    usable.saturating_add(thread_local_storage::bytes())
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
mod thread_local_storage {
    pub(super) fn bytes() -> usize {
        0
    }
}

/// Asking glibc would take `unsafe` code, so this reads the headers of the loaded ELF files.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod thread_local_storage {
    use std::ffi::OsStr;
    use std::fs::{self, File};
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::sync::OnceLock;

    const WORD: usize = size_of::<usize>();
    // The offsets of the fields, and the type of segment, that elf(5) describes.
    const E_PHOFF: usize = 24 + WORD;
    const E_PHENTSIZE: usize = 30 + 3 * WORD;
    const E_PHNUM: usize = 32 + 3 * WORD;
    const P_MEMSZ: usize = 5 * WORD;
    const PT_TLS: u32 = 7;

    /// The total for the executable and its libraries. It is fixed when the process starts.
    pub(super) fn bytes() -> usize {
        static BYTES: OnceLock<usize> = OnceLock::new();
        *BYTES.get_or_init(|| {
            // This link works even if the executable has been replaced.
            let link = Path::new("/proc/self/exe");
            let executable = fs::read_link(link).unwrap_or_default();
            let maps = fs::read("/proc/self/maps").unwrap_or_default();
            let files = maps.split(|byte| *byte == b'\n').filter_map(file_with_code);
            let libraries = files.filter(|file| *file != executable);
            libraries.chain([link]).filter_map(bytes_in).fold(0, usize::saturating_add)
        })
    }

    /// The file in a line of `/proc/self/maps`, if that part of it is code.
    fn file_with_code(line: &[u8]) -> Option<&Path> {
        let permissions = line.split(|byte| *byte == b' ').nth(1)?;
        let start = line.iter().position(|byte| *byte == b'/')?;
        (permissions == b"r-xp").then(|| Path::new(OsStr::from_bytes(&line[start..])))
    }

    fn bytes_in(path: &Path) -> Option<usize> {
        let file = File::open(path).ok()?;
        if read(&file, 0)? != *b"\x7fELF" {
            return None;
        }
        let mut header = usize::from_ne_bytes(read(&file, E_PHOFF)?);
        let header_bytes = u16::from_ne_bytes(read(&file, E_PHENTSIZE)?);
        for _ in 0..u16::from_ne_bytes(read(&file, E_PHNUM)?) {
            if u32::from_ne_bytes(read(&file, header)?) == PT_TLS {
                return read(&file, header.checked_add(P_MEMSZ)?).map(usize::from_ne_bytes);
            }
            header = header.checked_add(header_bytes.into())?;
        }
        None
    }

    fn read<const N: usize>(file: &File, offset: usize) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        file.read_exact_at(&mut bytes, offset as u64).ok()?;
        Some(bytes)
    }
}
