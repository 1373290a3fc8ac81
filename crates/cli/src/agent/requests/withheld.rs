//! Requests about withheld keys. They never wait for the join, which a failing disk can hold up.

use serde::Deserialize;

use crate::agent::running::Agent;
use crate::protocol::{Reply, ReplyError};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Decision {
    key: String,
}

pub fn list(agent: &Agent) -> Reply {
    Reply::Withheld { entries: agent.shared.withheld().into_iter().map(Into::into).collect() }
}

impl Decision {
    pub fn keep(&self, agent: &Agent) -> Result<Reply, ReplyError> {
        if agent.shared.keep_withheld(&self.key)? {
            Ok(Reply::Done {})
        } else {
            Err(self.unknown())
        }
    }

    pub fn discard(&self, agent: &Agent) -> Result<Reply, ReplyError> {
        if agent.shared.drop_withheld(&self.key)? {
            Ok(Reply::Done {})
        } else {
            Err(self.unknown())
        }
    }

    fn unknown(&self) -> ReplyError {
        let text = format!(
            "the shared key `{}` isn't withheld; `grapevine shared withheld` lists the keys that are",
            self.key
        );
        ReplyError::new("not_found", text)
    }
}
