//! The querier from outside, an idea in each module. They are one program, since each program is linked with everything that it uses.

mod administration;
mod bounds;
mod common;
mod distributed;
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
mod unordered;
