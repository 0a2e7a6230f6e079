//! Integration tests of the storage formats, against real Prometheus and Thanos data.

mod any_bytes;
mod golden;
mod prometheus;
mod prometheus_reads;
mod promtool;
mod sizes;
mod speed;
