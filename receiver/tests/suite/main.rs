//! The receiver's integration tests, one topic per module. They form one binary, to link the dependencies only once.

mod any_encoding;
mod bad_input;
#[path = "../common/mod.rs"]
mod common;
mod http;
mod known_series;
mod new_orders;
mod otlp;
mod protocols;
mod reload;
mod remote_write_v1;
mod remote_write_v2;
mod repeated_tables;
mod shaping;
mod thanos_write;
