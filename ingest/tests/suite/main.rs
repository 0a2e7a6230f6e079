//! The ingester from outside, an idea in each module. They are one program, since each program is linked with everything that it uses.
//! What seeds are for, lives and crashes, is apart: it also runs for long.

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
mod lost_blocks;
mod many_tenants;
mod memory;
mod out_of_order;
mod overload;
mod refusals;
mod retention;
mod scattered;
mod series_limits;
#[path = "../support/mod.rs"]
mod support;
mod starts;
mod undo;
mod weaker;
