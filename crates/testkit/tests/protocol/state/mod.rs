//! The shared state: keys and TTLs, and how changes spread by rumors and transfers.

mod busy_spells;
mod missed_together;
mod distant_members;
mod exchanges;
mod keys;
mod large_state;
mod load;
mod path_stats;
mod reading;
mod rumors;
mod searching;
mod traffic;
mod transfers;
mod ttls;
mod uneven_links;
mod updates;
mod zones;
