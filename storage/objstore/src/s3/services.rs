//! The services that issue temporary AWS credentials.

use crate::{
    listing::xml_text,
    token::{self, Fetched, Renewing, header_safe},
};
use anyhow::Context;
use config::Secret;
use model::env::{Env, within};
use object_store::{
    CredentialProvider as _,
    aws::{AwsAuthorizer, AwsCredential},
    client::{HttpClient, HttpRequest, HttpRequestBody},
};
use std::{path::PathBuf, sync::Arc, time::Duration};

/// How long to wait for an IMDSv2 token. With a hop limit of 1, the response never reaches a container.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Provider = Arc<Renewing<AwsCredential>>;

/// Token files are read for each fetch, because the platform rotates them.
pub(super) enum Service {
    Role {
        source: Provider,
        request: Box<HttpRequest>,
        region: String,
    },
    WebIdentity {
        url: String,
        file: PathBuf,
        role: String,
        session: String,
    },
    Container {
        url: String,
        token: Option<Secret>,
        file: Option<PathBuf>,
    },
    Instance {
        url: String,
        needs_token: bool,
    },
}

impl Service {
    pub(super) async fn fetch(&self, client: &HttpClient, env: &Env) -> Fetched<AwsCredential> {
        match self {
            Self::Role {
                source,
                request,
                region,
            } => {
                let (source, mut request) = (source.get_credential().await?, (**request).clone());
                let is_global = request.uri().host() == Some("sts.amazonaws.com");
                let region = if is_global { "us-east-1" } else { region };
                AwsAuthorizer::new(&source, "sts", region).try_authorize(&mut request, None)?;
                from_sts(client, request).await.context("AssumeRole")
            }
            Self::WebIdentity {
                url,
                file,
                role,
                session,
            } => {
                let identity = config::read(&*env.fs, file)?;
                let fields = [
                    ("Action", "AssumeRoleWithWebIdentity"),
                    ("Version", "2011-06-15"),
                    ("RoleArn", role),
                    ("RoleSessionName", session),
                    ("WebIdentityToken", identity.trim()),
                ];
                from_sts(client, token::form(url, &fields)?)
                    .await
                    .context("AssumeRoleWithWebIdentity")
            }
            Self::Container { url, token, file } => {
                let stored = file.as_ref().map(|file| config::read(&*env.fs, file)).transpose()?;
                let token = stored.as_deref().or(token.as_ref().map(Secret::expose));
                from_json(
                    &get(client, url, ("authorization", token))
                        .await
                        .context("container credentials")?,
                )
            }
            Self::Instance { url, needs_token } => {
                let request = http::Request::put(format!("{url}/latest/api/token"))
                    .header("x-aws-ec2-metadata-token-ttl-seconds", "600");
                let mut pending = Box::pin(token::send(client, request.body(HttpRequestBody::empty())?));
                let token = within(&*env.clock, TOKEN_TIMEOUT, &mut pending).await;
                if !(*needs_token || matches!(token, Some(Ok(_))))
                    && let Ok(keys) = from_instance(client, url, None).await
                {
                    return Ok(keys);
                }
                let token = match token {
                    Some(token) => token,
                    None => pending.await,
                };
                let token =
                    token.context("get an instance metadata token (in a container, the hop limit must be 2)")?;
                from_instance(client, url, Some(&token))
                    .await
                    .context("instance metadata")
            }
        }
    }
}

async fn get(client: &HttpClient, url: &str, (header, token): (&str, Option<&str>)) -> anyhow::Result<String> {
    let mut request = http::Request::get(url);
    if let Some(token) = token {
        request = request.header(header, header_safe("the token", token.trim())?);
    }
    token::send(client, request.body(HttpRequestBody::empty())?).await
}

async fn from_instance(client: &HttpClient, url: &str, token: Option<&str>) -> Fetched<AwsCredential> {
    let url = format!("{url}/latest/meta-data/iam/security-credentials/");
    let token = ("x-aws-ec2-metadata-token", token);
    let roles = get(client, &url, token).await?;
    let role = roles.lines().next().context("the instance has no role")?;
    from_json(&get(client, &(url + role), token).await?)
}

async fn from_sts(client: &HttpClient, request: HttpRequest) -> Fetched<AwsCredential> {
    let xml = token::send(client, request).await?;
    temporary(|name| xml_text(&xml, name), "SessionToken")
}

fn from_json(text: &str) -> Fetched<AwsCredential> {
    let json: serde_json::Value = text.parse().context("the credential response is not JSON")?;
    temporary(|name| json[name].as_str().map(str::to_owned), "Token")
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

pub(super) fn credential(id: &str, secret: &str, token: Option<&str>) -> anyhow::Result<AwsCredential> {
    Ok(AwsCredential {
        key_id: header_safe("the access key", id)?,
        secret_key: header_safe("the secret key", secret)?,
        token: token.map(|token| header_safe("the session token", token)).transpose()?,
    })
}
