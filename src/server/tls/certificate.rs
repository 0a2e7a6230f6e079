//! The names in a verified X.509 client certificate.

use std::net::IpAddr;
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// A field of the certificate's subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Field {
    /// `CN`
    CommonName,
    /// `O`
    Organization,
    /// `OU`
    OrganizationalUnit,
}

impl Field {
    /// Returns the field that Thanos calls `name`.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "commonName" => Some(Field::CommonName),
            "organization" => Some(Field::Organization),
            "organizationalUnit" => Some(Field::OrganizationalUnit),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The first value of each subject field, from the most specific field to the least.
    pub(crate) subject: Vec<(Field, String)>,
    /// Subject alternative names: DNS names, e-mail addresses, URIs and IP addresses.
    pub(crate) alternatives: Vec<String>,
}

impl Names {
    /// Extracts the names from a DER certificate. One that cannot be parsed has no names.
    pub(crate) fn of(der: &[u8]) -> Self {
        let Ok((_, certificate)) = parse_x509_certificate(der) else {
            return Self::default();
        };
        let subject = certificate.subject();
        let fields = [
            (Field::CommonName, subject.iter_common_name().next()),
            (Field::OrganizationalUnit, subject.iter_organizational_unit().next()),
            (Field::Organization, subject.iter_organization().next()),
        ];
        let fields = fields
            .into_iter()
            .filter_map(|(field, value)| Some((field, value?.as_str().ok()?.to_owned())));
        let extension = certificate.subject_alternative_name().ok().flatten();
        let alternatives = extension.iter().flat_map(|extension| &extension.value.general_names);
        Self {
            subject: fields.collect(),
            alternatives: alternatives.filter_map(text).collect(),
        }
    }

    pub(crate) fn get(&self, field: Field) -> Option<&str> {
        self.subject
            .iter()
            .find(|(found, _)| *found == field)
            .map(|(_, value)| &**value)
    }
}

fn text(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => Some(text.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(
                address
                    .or(<[u8; 16]>::try_from(bytes).map(IpAddr::from))
                    .ok()?
                    .to_string(),
            )
        }
        _ => None,
    }
}
