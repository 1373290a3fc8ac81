//! Keeps the library's files and sockets off the descriptors of the standard streams.

/// Opens `/dev/null` in place of each standard stream that is closed. Call it before opening a file
/// or a socket, which would otherwise get that descriptor, and with it whatever the host prints.
pub fn reserve_standard_streams() {
    #[cfg(unix)]
    {
        use std::os::fd::{AsRawFd, IntoRawFd};

        const STANDARD_ERROR: i32 = 2;
        while let Ok(null) = std::fs::File::options().read(true).write(true).open("/dev/null")
            && null.as_raw_fd() <= STANDARD_ERROR
        {
            let _ = null.into_raw_fd();
        }
    }
}
