//! The program `grapevine`.

use std::process::ExitCode;

#[cfg(unix)]
fn main() -> ExitCode {
    grapevine_cli::main(std::env::args_os().collect()).into()
}

#[cfg(not(unix))]
fn main() -> ExitCode {
    eprintln!("grapevine: the program needs Unix sockets; on this system, use the library");
    ExitCode::FAILURE
}
