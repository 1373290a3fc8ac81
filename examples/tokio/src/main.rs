//! Follows a watch from tokio. The arguments are seeds.
//!
//! ```sh
//! cargo run --manifest-path examples/tokio/Cargo.toml -- 127.0.0.1:9000
//! ```

use std::{env, error::Error, io};

use grapevine_cluster::{Change, Node, Pollable, TryRecvError, Watch};
use tokio::io::{Interest, unix::AsyncFd};

/// Returns the next change, or `None` once the node has stopped. It is safe to cancel in `select!`.
async fn next(watch: &AsyncFd<Pollable<Watch>>) -> io::Result<Option<Change>> {
    loop {
        let mut ready = watch.readable().await?;
        match watch.get_ref().try_recv() {
            Ok(change) => return Ok(Some(change)),
            Err(TryRecvError::Empty) => ready.clear_ready(),
            Err(TryRecvError::Disconnected) => return Ok(None),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let node = Node::builder().seeds(env::args().skip(1)).start()?;
    // Recent versions of tokio prefer an `unsafe` constructor, in case the descriptor is closed
    // early. That can't happen here, because a `Pollable` owns its descriptor.
    #[allow(deprecated)]
    let watch = AsyncFd::with_interest(node.watch("service/").pollable()?, Interest::READABLE)?;
    while let Some(change) = next(&watch).await? {
        match change {
            Change::Added(it) | Change::Updated(it) => {
                println!("{} offers {} at {}", it.name, it.key, it.value);
            }
            Change::Removed(it) => println!("{} no longer offers {}", it.name, it.key),
        }
    }
    Ok(node.ensure_running()?)
}
