//! Integration tests of the PromQL parser and engine.

mod shared;
mod anything;
mod batches;
mod corpus;
mod depth;
mod engine;
mod scripts;
mod shortage;
