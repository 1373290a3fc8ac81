//! What the error of a retirement or a drain says about its write.

use grapevine_cluster::Error;

/// Returns whether a retirement or a drain that fails with this error has certainly written nothing.
pub fn leaves_routes_unchanged(error: &Error) -> bool {
    !matches!(
        error,
        Error::NotReplicated { .. }
            | Error::NotSaved { .. }
            | Error::ThreadPanicked { .. }
            | Error::Stopped
            // A retirement deletes records after it has written its mark.
            | Error::Overloaded { .. }
    )
}
