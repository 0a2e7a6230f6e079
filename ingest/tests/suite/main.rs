//! Integration tests of the ingester, one topic per module. They form one binary to save link time. The long-running
//! seeded tests (`model` and `crash`) are separate binaries.

mod backfill;
mod basics;
mod crash_kinds;
mod cut;
mod damaged_blocks;
mod damaged_files;
mod damaged_log;
mod delete;
mod ended;
mod exemplars;
mod histograms;
mod history;
mod holes;
mod inventories;
mod losses;
mod lost_blocks;
mod many_tenants;
mod memory;
mod old_values;
mod out_of_order;
mod overload;
mod partitions;
mod refusals;
mod retention;
mod scattered;
mod limited;
mod series_limits;
mod active_series;
mod explosions;
mod replica_labels;
#[path = "../support/mod.rs"]
mod support;
mod starts;
mod undo;
mod weaker;
