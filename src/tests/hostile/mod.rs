//! Tests with hostile datagrams: real ones that were changed field by field, and the corpus of the
//! fuzz targets in `lab/fuzz/`, which share the harness.

mod corpus;
mod envelope;
mod harness;
mod healing;
mod mutated;
