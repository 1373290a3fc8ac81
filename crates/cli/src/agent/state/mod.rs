//! What a running agent keeps besides its node. Nothing here depends on the agent as a whole.

pub mod quota;
pub mod ledger_file;
pub mod ledger;
pub mod own_keys;
pub mod resume;
pub mod key_file;
pub mod watches;
pub mod write_log;
pub mod writing;
