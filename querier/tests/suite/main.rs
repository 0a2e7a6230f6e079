//! The querier's integration tests, one topic per module. They form one binary to save linking time.

mod administration;
mod bounds;
mod classic;
mod common;
mod distributed;
mod downsampled;
mod endpoints;
mod fanout;
mod frontend;
mod golden;
mod limits;
mod lookups;
mod openapi;
mod pairs;
mod dedup_properties;
mod processes;
mod queries;
mod remote_read;
mod replicas;
mod requests;
mod search;
mod strict;
mod unordered;
