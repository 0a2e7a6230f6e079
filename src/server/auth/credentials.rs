//! The users, tokens and client certificates of the web configuration file.

use super::{
    Field,
    grant::{Grant, Role, Tenants},
    selector,
    users::{Identity, Users, sum},
};
use anyhow::{Context, anyhow, bail, ensure};
use config::Secret;
use model::tenant::Tenant;
use serde::{Deserialize, Deserializer, de};
use std::{collections::HashMap, fmt};

/// Deserializes a key that is present as `Some`, even if its value is blank. A blank list must mean an empty one,
/// because `None` means no restriction and grants everything.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(value: D) -> Result<Option<T>, D::Error> {
    T::deserialize(value).map(Some)
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a selector in quotes, or a list of them")]
enum Selectors {
    One(String),
    Any(Vec<String>),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Token {
    name: Option<String>,
    token: Option<Secret>,
    token_sha256: Option<Secret>,
    #[serde(deserialize_with = "present")]
    tenant: Option<String>,
    #[serde(deserialize_with = "present")]
    tenants: Option<Vec<String>>,
    #[serde(deserialize_with = "present")]
    roles: Option<Vec<Role>>,
    #[serde(deserialize_with = "present")]
    selector: Option<Selectors>,
}

/// A basic authentication user. In the file it is either a map or just the bcrypt hash.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, remote = "Self")]
pub(super) struct User {
    password_hash: Secret,
    #[serde(deserialize_with = "present")]
    tenants: Option<Vec<String>>,
    #[serde(deserialize_with = "present")]
    roles: Option<Vec<Role>>,
    #[serde(deserialize_with = "present")]
    selector: Option<Selectors>,
}

impl<'de> Deserialize<'de> for User {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        struct HashOrMap;

        impl<'de> de::Visitor<'de> for HashOrMap {
            type Value = User;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a bcrypt hash, or a map with password_hash")
            }

            fn visit_str<E>(self, hash: &str) -> Result<User, E> {
                Ok(User {
                    password_hash: hash.into(),
                    ..User::default()
                })
            }

            fn visit_map<A: de::MapAccess<'de>>(self, map: A) -> Result<User, A::Error> {
                User::deserialize(de::value::MapAccessDeserializer::new(map))
            }
        }

        value.deserialize_any(HashOrMap)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Certificate {
    common_name: Option<String>,
    organization: Option<String>,
    organizational_unit: Option<String>,
    san: Option<String>,
    #[serde(deserialize_with = "present")]
    tenants: Option<Vec<String>>,
    #[serde(deserialize_with = "present")]
    roles: Option<Vec<Role>>,
    #[serde(deserialize_with = "present")]
    selector: Option<Selectors>,
}

/// Validates the users, tokens and client certificates of the web configuration file, and builds the lookup table.
pub(super) fn users(
    passwords: HashMap<String, User>,
    tokens: Vec<Token>,
    certificates: Vec<Certificate>,
) -> anyhow::Result<Users> {
    let mut users = Users::default();
    for (name, user) in passwords {
        ensure!(
            !name.is_empty() && !name.contains(':'),
            "basic_auth_users: a user name is empty or contains a colon"
        );
        let is_hash = user.password_hash.expose().parse::<bcrypt::HashParts>().is_ok();
        ensure!(is_hash, "basic_auth_users: user {name:?} has no bcrypt hash");
        let grant = grant(format!("user {name}"), user.roles, user.tenants, user.selector);
        let grant = grant.with_context(|| format!("basic_auth_users: {name:?}"))?;
        users.passwords.insert(name.clone(), user.password_hash);
        users.add(Identity::User(name), grant)?;
    }
    for (index, token) in tokens.into_iter().enumerate() {
        token
            .add_to(&mut users, index)
            .with_context(|| format!("bearer_tokens[{index}]"))?;
    }
    for (index, certificate) in certificates.into_iter().enumerate() {
        certificate
            .add_to(&mut users)
            .with_context(|| format!("client_certificates[{index}]"))?;
    }
    Ok(users)
}

fn grant(
    name: String,
    roles: Option<Vec<Role>>,
    tenants: Option<Vec<String>>,
    selector: Option<Selectors>,
) -> anyhow::Result<Grant> {
    ensure!(
        roles.as_ref().is_none_or(|roles| !roles.is_empty()),
        "roles is empty; list write, read or admin"
    );
    let tenants = match tenants.as_deref() {
        None => Tenants::Unset,
        Some([]) => bail!("tenants is empty; list tenant ids, or \"*\" for all"),
        Some(ids) if ids.iter().any(|id| id == "*") => Tenants::All,
        Some(ids) => Tenants::Only(ids.iter().map(|id| tenant(id)).collect::<Result<_, _>>()?),
    };
    let selector = selector
        .map(|texts| match texts {
            Selectors::One(text) => selector::parse(&[text]),
            Selectors::Any(texts) => selector::parse(&texts),
        })
        .transpose()
        .context("selector")?;
    Ok(Grant {
        name,
        roles,
        tenants,
        selector,
    })
}

/// Parses a tenant ID. The error omits the value, because a misplaced token could be part of it.
fn tenant(id: &str) -> anyhow::Result<Tenant> {
    Tenant::new(id).map_err(|_| anyhow!("a tenant id has 1 to 150 letters, digits or characters of !-_.*'()"))
}

impl Token {
    fn add_to(self, users: &mut Users, index: usize) -> anyhow::Result<()> {
        let hash = match (&self.token, &self.token_sha256) {
            (Some(token), None) if !token.is_empty() => sum(&[token.expose().as_bytes()]),
            (None, Some(digits)) => from_hex(digits.expose()).context("token_sha256 is not 64 hexadecimal digits")?,
            _ => bail!("give either token or token_sha256"),
        };
        let name = format!("token {}", self.name.unwrap_or_else(|| format!("#{}", index + 1)));
        let mut grant = grant(name, self.roles, self.tenants, self.selector)?;
        match (self.tenant, &grant.tenants) {
            (Some(id), Tenants::Unset) => grant.tenants = Tenants::Only([tenant(&id)?].into()),
            (Some(_), _) => bail!("give either tenant or tenants"),
            (None, Tenants::Unset) if grant.roles.is_none() => bail!("give tenant, tenants or roles"),
            (None, _) => {}
        }
        users.add(Identity::Token(hash), grant)
    }
}

fn from_hex(digits: &str) -> Option<[u8; 32]> {
    let byte = |start: usize| u8::from_str_radix(digits.get(start..start + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    bytes?.try_into().ok()
}

impl Certificate {
    fn add_to(self, users: &mut Users) -> anyhow::Result<()> {
        let (field, value) = match (self.common_name, self.organization, self.organizational_unit, self.san) {
            (Some(value), None, None, None) => (Some(Field::CommonName), value),
            (None, Some(value), None, None) => (Some(Field::Organization), value),
            (None, None, Some(value), None) => (Some(Field::OrganizationalUnit), value),
            (None, None, None, Some(value)) => (None, value),
            _ => bail!("give exactly one of common_name, organization, organizational_unit and san"),
        };
        let grant = grant(format!("certificate {value}"), self.roles, self.tenants, self.selector)?;
        users.add(Identity::Certificate(field, value), grant)
    }
}
