//! Integration tests of the PromQL parser and engine.

mod shared;
mod anything;
mod batches;
mod corpus;
mod depth;
mod engine;
mod narrowing;
mod runs;
mod scripts;
mod shortage;
