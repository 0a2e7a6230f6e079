//! Support for requests that are read completely before any sample is written, such as Pushgateway pushes.

use super::{
    Receiver, Stop, WriteRequest, budget::Reservation, outcome::Tally, protocol::Protocol, response::WriteResponse,
};
use crate::limits::RequestLimits;
use model::tenant::Tenant;
use proto::compression::Decompressor;

impl Receiver {
    /// Returns the limits that apply to a request of `tenant`.
    pub(crate) fn allowance_of(&self, tenant: &Tenant) -> RequestLimits {
        self.limits.allowance(tenant, &self.settings.labels)
    }

    /// Applies the tenant's request limits and decompresses the body, which is charged to `reservation`.
    pub(crate) fn open_body<'a>(
        &self,
        tenant: &Tenant,
        request: &'a WriteRequest,
        decompressor: &'a mut Decompressor,
        reservation: &mut Reservation<'_>,
    ) -> Result<&'a [u8], Box<WriteResponse>> {
        let refuse = |stop: Stop| Box::new(self.build_response(Err(stop), &Tally::default()));
        let encoding = Protocol::Text { query: "" }.encoding(&request.headers, &request.body);
        let encoding = encoding.map_err(|refusal| refuse(refusal.into()))?;
        self.admit_request(tenant, &self.allowance_of(tenant), request.body.len())
            .map_err(refuse)?;
        self.decompress(encoding, &request.body, decompressor, reservation)
            .map_err(refuse)
    }
}
