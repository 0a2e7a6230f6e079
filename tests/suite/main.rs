//! Tests of the binary: commands, roles, access control and object stores.

mod between_nodes;
mod bucket;
mod commands;
mod hanging_disk;
mod identity;
mod import;
mod kubernetes;
#[cfg(debug_assertions)]
mod locks;
mod overload;
mod packages;
mod releases;
mod roles;
#[cfg(debug_assertions)]
mod supervision;
mod tenants;
mod traces;
