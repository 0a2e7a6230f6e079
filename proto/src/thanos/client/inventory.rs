//! Calls `thanos.Rules` and `thanos.Targets`.

use super::{StoreClient, check_program, tenant_request};
use crate::thanos::{
    convert::error_of,
    inventory::{
        Target, TargetState,
        wire::{InventoryRequest, RulesResponse, TargetsResponse},
    },
};
use http::uri::PathAndQuery;
use model::{
    error::Warning,
    rules::GroupStatus,
    select::{Listed, SelectError},
    tenant::Tenant,
};
use prost::Message;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

/// Size limit of all messages of one response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

impl StoreClient {
    /// The rule groups of the endpoint; none if it does not have that API.
    pub async fn rules(&self, tenant: &Tenant) -> Result<Listed<GroupStatus>, SelectError> {
        self.list(tenant, "/thanos.Rules/Rules", 0, |frame: RulesResponse, found| {
            found.items.extend(frame.group.map(|group| group.read()).transpose()?);
            found
                .warnings
                .extend(frame.warning.map(|text| Warning::received(text, &frame.warning_kind)));
            Ok(())
        })
        .await
    }

    /// The scrape targets of the endpoint; none if it does not have that API.
    pub async fn targets(&self, tenant: &Tenant, state: TargetState) -> Result<Listed<Target>, SelectError> {
        self.list(
            tenant,
            "/thanos.Targets/Targets",
            state as i32,
            |frame: TargetsResponse, found| {
                found.items.extend(frame.targets.unwrap_or_default().read()?);
                found
                    .warnings
                    .extend(frame.warning.map(|text| Warning::received(text, &frame.warning_kind)));
                Ok(())
            },
        )
        .await
    }

    async fn list<M: Message + Default + 'static, T>(
        &self,
        tenant: &Tenant,
        path: &'static str,
        kind: i32,
        add: impl Fn(M, &mut Listed<T>) -> Result<(), Status>,
    ) -> Result<Listed<T>, SelectError> {
        let request = tenant_request(
            InventoryRequest {
                kind,
                ..InventoryRequest::default()
            },
            tenant,
        )?;
        let expected = *self.program.lock();
        let mut grpc = self.ready().await?;
        let read = async {
            let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::<_, M>::default());
            let response = grpc.server_streaming(request, path, codec).await?;
            check_program(expected, &response)?;
            let mut frames = response.into_inner();
            let (mut found, mut bytes) = (Listed::default(), 0);
            while let Some(frame) = frames.message().await? {
                bytes += frame.encoded_len();
                if bytes > RESPONSE_BYTES_MAX {
                    let text = format!("the response exceeds the limit of {RESPONSE_BYTES_MAX} bytes");
                    return Err(Status::resource_exhausted(text));
                }
                add(frame, &mut found)?;
            }
            Ok(found)
        };
        read.await.or_else(|status: Status| match status.code() {
            Code::Unimplemented => Ok(Listed::default()),
            _ => Err(error_of(&status)),
        })
    }
}
