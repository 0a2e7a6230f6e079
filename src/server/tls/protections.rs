//! The protections of a listener that a reload must not remove, so that an emptied or truncated file never leaves the
//! listener unprotected.

use anyhow::ensure;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Protections {
    pub(crate) tls: bool,
    pub(crate) outgoing_tls: bool,
    pub(crate) verifies_certificates: bool,
    pub(crate) requires_certificate: bool,
    pub(crate) restricts_sans: bool,
    pub(crate) requires_credentials: bool,
    pub(crate) certificate_roles: bool,
}

impl Protections {
    pub(crate) fn authenticates(self) -> bool {
        self.requires_certificate || self.requires_credentials
    }

    fn named(self) -> [(bool, &'static str); 7] {
        [
            (self.tls, "TLS"),
            (self.outgoing_tls, "TLS to other nodes"),
            (self.verifies_certificates, "client certificate verification"),
            (self.requires_certificate, "the client certificate requirement"),
            (self.restricts_sans, "client_allowed_sans"),
            (self.requires_credentials, "all credentials"),
            (self.certificate_roles, "all client_certificates"),
        ]
    }

    pub(crate) fn ensure_keeps(self, previous: Self) -> anyhow::Result<()> {
        for ((now, what), (before, _)) in self.named().into_iter().zip(previous.named()) {
            ensure!(now || !before, "removing {what} needs a restart");
        }
        Ok(())
    }
}
