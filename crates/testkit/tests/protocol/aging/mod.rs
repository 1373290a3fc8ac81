//! An old cluster is as good as a new one.

mod detection;
mod full_maps;
mod transfers;
