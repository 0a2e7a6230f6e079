//! gRPC server reflection, so that tools such as `grpcurl HOST:PORT list` need no `.proto` files.
//!
//! It serves the compiled schemas in `interface/`. The internal services between ring members are omitted, because they
//! change between versions.

use crate::protobuf::SCHEMAS;
use tonic::service::Routes;
use tonic_reflection::server::{Builder, Error};

/// The gRPC services that reflection lists for every process.
const SERVICES: [&str; 7] = [
    "grpc.health.v1.Health",
    "thanos.Exemplars",
    "thanos.Metadata",
    "thanos.Rules",
    "thanos.Store",
    "thanos.Targets",
    "thanos.info.Info",
];

/// The additional service of processes that accept writes.
const WRITE_SERVICE: &str = "thanos.WriteableStore";

/// Adds both versions of server reflection.
///
/// # Errors
///
/// Fails if the descriptors are inconsistent, which this module's tests rule out.
pub fn add_reflection(routes: Routes, takes_writes: bool) -> Result<Routes, Error> {
    let builder = || {
        let mut builder = Builder::configure()
            .register_encoded_file_descriptor_set(SCHEMAS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
        for service in SERVICES.into_iter().chain(takes_writes.then_some(WRITE_SERVICE)) {
            builder = builder.with_service_name(service);
        }
        builder
    };
    Ok(routes
        .add_service(builder().build_v1()?)
        .add_service(builder().build_v1alpha()?))
}

#[cfg(test)]
mod tests;
