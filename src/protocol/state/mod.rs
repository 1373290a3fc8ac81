//! The shared state: the maps and the records of all members.
//!
//! Only the owner writes its map ([`OwnMap`]). All other members hold a copy ([`Replica`]), to
//! which they apply [`Delta`]s. [`Progress`] decides what one copy can get from another.

mod contact;
mod map;
mod member;
mod members;
mod own;
mod progress;
mod record;
mod replica;

pub use contact::{Contact, Window};
pub use map::{Content, Entry, Map};
pub use member::Member;
pub use members::{Members, Span};
pub use own::{Change, OwnMap};
pub use progress::{Delta, DeltaEntry, Offer, Progress};
pub use record::{Record, Software, Status};
pub use replica::{Applied, Replica};
