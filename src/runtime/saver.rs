//! The saver thread, which exists because a disk can block for longer than heartbeats can wait.

use std::path::PathBuf;
use std::sync::Arc;

use crate::config::Config;
use crate::error::Error;
use crate::protocol::saving::{LostFiles, Saved};
use crate::protocol::{Core, Output};
use crate::runtime::data_dir::DataDir;
use crate::runtime::{Runtime, Storage, sleep_until_due};
use crate::sync;

/// Creates, locks and reads the node's data directory, if it has one.
pub(crate) fn open(config: &mut Config) -> Result<Option<Box<dyn Storage>>, Error> {
    let Some(path) = fix_path(config) else { return Ok(None) };
    let (data_dir, saved) = DataDir::open(&path, config)?;
    Ok(Some(Box::new(DiskStorage { data_dir, saved })))
}

/// Like [`open`], for a node that will never save anything.
pub(crate) fn open_read_only(config: &mut Config) -> Result<Option<Box<dyn Storage>>, Error> {
    let Some(path) = fix_path(config) else { return Ok(None) };
    Ok(Some(Box::new(DataDir::read(&path, config)?)))
}

/// Makes the path absolute, because the application may change its working directory later.
fn fix_path(config: &mut Config) -> Option<PathBuf> {
    let path = config.data_dir.take()?;
    config.data_dir = Some(std::path::absolute(&path).unwrap_or(path));
    config.data_dir.clone()
}

impl Storage for Saved {
    fn remembered_peers(&self) -> Vec<String> {
        self.addresses().map(|peer| peer.to_string()).collect()
    }

    fn load(&mut self, runtime: &Arc<Runtime>) -> Result<(), Error> {
        let saved = std::mem::take(self);
        let wall_ms = sync::wall_clock();
        runtime.act(&mut Output::new(), |core, _, out| core.load(saved, wall_ms, out))
    }

    fn keep_saving(&mut self, _runtime: &Arc<Runtime>) {}
}

struct DiskStorage {
    data_dir: DataDir,
    /// What the previous run has left, until it is loaded.
    saved: Saved,
}

impl Storage for DiskStorage {
    fn remembered_peers(&self) -> Vec<String> {
        self.saved.remembered_peers()
    }

    fn load(&mut self, runtime: &Arc<Runtime>) -> Result<(), Error> {
        Storage::load(&mut self.saved, runtime)
    }

    fn keep_saving(&mut self, runtime: &Arc<Runtime>) {
        let mut out = Output::new();
        let mut is_running = true;
        while is_running {
            is_running = sleep_until_due(runtime, &runtime.save, Core::next_save);
            runtime.act(&mut out, |core, now, _| core.begin_file_check(now));
            let lost = LostFiles::on(&self.data_dir);
            // Read the wall clock first, so that a pause here can't look like a step forward.
            let wall_ms = sync::wall_clock();
            if let Some(mut save) =
                runtime.act(&mut out, |core, now, out| core.begin_save(now, wall_ms, lost, out))
            {
                let result = save.write_to(&mut self.data_dir);
                runtime.act(&mut out, |core, now, out| core.end_save(now, &save, result, out));
            }
        }
    }
}
