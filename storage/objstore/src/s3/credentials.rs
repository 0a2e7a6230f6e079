//! The AWS credential chain: environment, profile, web identity, container, instance metadata.

use super::{
    address::amazon_host,
    profile::{Profile, Profiles},
};
use crate::{
    http::endpoint_url,
    listing::xml_text,
    token::{self, Fetched, header_safe, renewing},
    variables::Variables,
};
use anyhow::{Context, bail, ensure};
use config::Secret;
use model::env::Env;
use object_store::{
    StaticCredentialProvider,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsAuthorizer, AwsCredential, AwsCredentialProvider},
    client::{HttpClient, HttpRequest, HttpRequestBody},
};
use std::sync::Arc;

/// How long keys read from a profile are cached, in milliseconds. The profile is then read again, so that rotated keys
/// are picked up.
const PROFILE_LIFETIME: i64 = 120_000;

/// Maximum number of profiles in a chain linked by `source_profile`.
const ROLES_MAX: usize = 8;

pub(super) fn fixed(id: &str, secret: &str, token: Option<&str>) -> anyhow::Result<AwsCredentialProvider> {
    Ok(Arc::new(StaticCredentialProvider::new(credential(id, secret, token)?)))
}

fn credential(id: &str, secret: &str, token: Option<&str>) -> anyhow::Result<AwsCredential> {
    Ok(AwsCredential {
        key_id: header_safe("the access key", id)?,
        secret_key: header_safe("the secret key", secret)?,
        token: token.map(|token| header_safe("the session token", token)).transpose()?,
    })
}

/// The inputs from which a credential provider is selected. Selecting sends no request.
pub(super) struct Chain<'a> {
    /// Holds the environment's settings, for the providers that `object_store` implements.
    pub(super) builder: AmazonS3Builder,
    pub(super) client: HttpClient,
    pub(super) region: &'a str,
    pub(super) sts_endpoint: Option<&'a str>,
    pub(super) profiles: Profiles,
    pub(super) variables: &'a Variables,
    pub(super) env: &'a Env,
}

impl Chain<'_> {
    /// Selects a credential provider, or returns `None` if there is none. With `sdk_order`, a web identity takes
    /// precedence over the default profile.
    pub(super) fn select(&self, sdk_order: bool) -> anyhow::Result<Option<AwsCredentialProvider>> {
        let get = |name| self.variables.get(name);
        let id = get("AWS_ACCESS_KEY_ID").or(get("AWS_ACCESS_KEY"));
        match (id, get("AWS_SECRET_ACCESS_KEY").or(get("AWS_SECRET_KEY"))) {
            (Some(id), Some(secret)) => {
                return fixed(id, secret, self.builder.get_config_value(&Key::Token).as_deref()).map(Some);
            }
            (None, None) => {}
            _ => bail!("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY must be set together"),
        }
        let profile = match get("AWS_PROFILE") {
            Some(name) => self.profile(name, 0).with_context(|| format!("AWS profile {name:?}"))?,
            None if sdk_order && self.has_web_identity() => None,
            None => self.profile("default", 0).unwrap_or_else(|error| {
                tracing::warn!("skipping the default AWS profile: {error:#}");
                None
            }),
        };
        profile.map_or_else(|| self.platform(), |provider| Ok(Some(provider)))
    }

    fn has_web_identity(&self) -> bool {
        self.variables
            .get("AWS_WEB_IDENTITY_TOKEN_FILE")
            .and(self.variables.get("AWS_ROLE_ARN"))
            .is_some()
    }

    fn sts(&self) -> anyhow::Result<String> {
        let default = amazon_host("sts", self.region);
        let endpoint = self.sts_endpoint.or(self.variables.get("AWS_ENDPOINT_URL_STS"));
        Ok(endpoint_url(endpoint.unwrap_or(&default), false)
            .context("config.sts_endpoint")?
            .into())
    }

    fn built_in(&self, builder: AmazonS3Builder) -> anyhow::Result<Option<AwsCredentialProvider>> {
        Ok(Some(
            builder
                .with_config(Key::StsEndpoint, self.sts()?)
                .build()?
                .credentials()
                .clone(),
        ))
    }

    fn platform(&self) -> anyhow::Result<Option<AwsCredentialProvider>> {
        let (get, builder) = (|name| self.variables.get(name), self.builder.clone());
        if self.has_web_identity() || get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").is_some() {
            return self.built_in(builder);
        }
        if let Some(url) = get("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
            if get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").is_some() {
                return self.built_in(builder);
            }
            let source = Container {
                client: self.client.clone(),
                url: url.to_owned(),
                token: get("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(Secret::from),
            };
            return Ok(Some(renewing(source, |source| Box::pin(source.fetch()), self.env)));
        }
        if get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Ok(None);
        }
        // Thanos also uses `sts_endpoint` as the metadata endpoint.
        self.built_in(match self.sts_endpoint.or(get("AWS_EC2_METADATA_SERVICE_ENDPOINT")) {
            Some(endpoint) => {
                let url = endpoint_url(endpoint, false).context("the instance metadata endpoint")?;
                builder.with_metadata_endpoint(url.as_str().trim_end_matches('/'))
            }
            None => builder,
        })
    }

    fn profile(&self, name: &str, depth: usize) -> anyhow::Result<Option<AwsCredentialProvider>> {
        ensure!(
            depth < ROLES_MAX,
            "source_profile forms a cycle or a chain of more than {ROLES_MAX} profiles"
        );
        let Some(profile) = self.profiles.read(name)? else {
            ensure!(
                name == "default",
                "{name:?} is in neither the shared credentials file nor the config file"
            );
            return Ok(None);
        };
        let role = profile.get("role_arn");
        if profile.get("aws_access_key_id").is_some() && (role.is_none() || depth > 0) {
            profile_keys(&profile)?;
            let (profiles, name, clock) = (self.profiles.clone(), name.to_owned(), self.env.clock.clone());
            let read = move || {
                Ok((
                    profile_keys(&profiles.read(&name)?.unwrap_or_default())?,
                    clock.now() + PROFILE_LIFETIME,
                ))
            };
            return Ok(Some(renewing(
                read,
                |read| Box::pin(std::future::ready(read())),
                self.env,
            )));
        }
        for key in ["credential_process", "sso_session", "sso_start_url", "mfa_serial"] {
            ensure!(profile.get(key).is_none(), "{key} is not supported");
        }
        let Some(role) = role else { return Ok(None) };
        let session = profile.get("role_session_name").unwrap_or("narthex");
        if let Some(file) = profile.get("web_identity_token_file") {
            let builder = self.builder.clone().with_config(Key::WebIdentityTokenFile, file);
            return self.built_in(
                builder
                    .with_config(Key::RoleArn, role)
                    .with_config(Key::RoleSessionName, session),
            );
        }
        let source = match (profile.get("source_profile"), profile.get("credential_source")) {
            (Some(source), _) => self.profile(source, depth + 1)?,
            (None, Some("Ec2InstanceMetadata" | "EcsContainer")) => self.platform()?,
            _ => None,
        };
        let fields = [
            ("Action", "AssumeRole"),
            ("Version", "2011-06-15"),
            ("RoleArn", role),
            ("RoleSessionName", session),
            ("ExternalId", profile.get("external_id").unwrap_or_default()),
            ("DurationSeconds", profile.get("duration_seconds").unwrap_or_default()),
        ];
        let role = AssumeRole {
            source: source.context("role_arn needs credentials from source_profile or credential_source")?,
            request: token::form(&self.sts()?, &fields)?,
            region: self.region.to_owned(),
            client: self.client.clone(),
        };
        Ok(Some(renewing(role, |role| Box::pin(role.fetch()), self.env)))
    }
}

fn profile_keys(profile: &Profile) -> anyhow::Result<AwsCredential> {
    let key = |name| {
        profile
            .get(name)
            .with_context(|| format!("the AWS profile has no {name}"))
    };
    credential(
        key("aws_access_key_id")?,
        key("aws_secret_access_key")?,
        profile.get("aws_session_token"),
    )
}

fn temporary(field: impl Fn(&str) -> Option<String>, token: &str) -> Fetched<AwsCredential> {
    let required = |name| field(name).with_context(|| format!("the credential response has no {name}"));
    let keys = credential(
        &required("AccessKeyId")?,
        &required("SecretAccessKey")?,
        field(token).as_deref(),
    )?;
    Ok((keys, token::expiry(&required("Expiration")?)?))
}

struct AssumeRole {
    source: AwsCredentialProvider,
    request: HttpRequest,
    region: String,
    client: HttpClient,
}

impl AssumeRole {
    async fn fetch(&self) -> Fetched<AwsCredential> {
        let (source, mut request) = (self.source.get_credential().await?, self.request.clone());
        let is_global = request.uri().host() == Some("sts.amazonaws.com");
        let region = if is_global { "us-east-1" } else { &self.region };
        AwsAuthorizer::new(&source, "sts", region).try_authorize(&mut request, None)?;
        let xml = token::send(&self.client, request).await.context("AssumeRole")?;
        temporary(|name| xml_text(&xml, name), "SessionToken")
    }
}

struct Container {
    url: String,
    token: Option<Secret>,
    client: HttpClient,
}

impl Container {
    async fn fetch(&self) -> Fetched<AwsCredential> {
        let mut request = http::Request::get(&self.url).body(HttpRequestBody::empty())?;
        if let Some(token) = &self.token {
            request.headers_mut().insert("authorization", token.expose().parse()?);
        }
        let json: serde_json::Value = token::send(&self.client, request).await?.parse()?;
        temporary(|name| json[name].as_str().map(str::to_owned), "Token")
    }
}
