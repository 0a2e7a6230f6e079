//! Access tokens for external accounts (workload identity federation) and authorized users.

use crate::token::{self, Fetched, header_safe, renewing};
use anyhow::{Context, bail, ensure};
use model::env::Env;
use object_store::{
    client::{HttpClient, HttpRequest, HttpRequestBody},
    gcp::{GcpCredential, GcpCredentialProvider},
};
use serde_json::{Value, json};

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";

/// Validates a credentials file. Tokens are fetched on first use.
pub(super) fn provider(json: Value, client: HttpClient, env: &Env) -> anyhow::Result<GcpCredentialProvider> {
    let account = Account {
        json,
        client,
        env: env.clone(),
    };
    account.token_request("")?;
    Ok(renewing(account, |account| Box::pin(account.fetch()), env))
}

/// A Google credentials file and the client that fetches its tokens. It does not derive `Debug`, because `json` holds
/// secrets.
struct Account {
    json: Value,
    client: HttpClient,
    env: Env,
}

fn text<'j>(json: &'j Value, key: &str) -> anyhow::Result<&'j str> {
    json[key]
        .as_str()
        .with_context(|| format!("the Google credentials lack {key:?}"))
}

impl Account {
    fn token_request(&self, subject_token: &str) -> anyhow::Result<HttpRequest> {
        let field = |key| text(&self.json, key);
        match field("type")? {
            "authorized_user" => token::form(
                field("token_uri").unwrap_or("https://oauth2.googleapis.com/token"),
                &[
                    ("grant_type", "refresh_token"),
                    ("client_id", field("client_id")?),
                    ("client_secret", field("client_secret")?),
                    ("refresh_token", field("refresh_token")?),
                ],
            ),
            "external_account" => {
                let source = &self.json["credential_source"];
                ensure!(
                    source["environment_id"].is_null() && (source["file"].is_string() || source["url"].is_string()),
                    "an external_account needs a file or url as credential_source; other sources are not supported"
                );
                ensure!(
                    field("client_secret").is_err(),
                    "an external_account with client_secret is not supported"
                );
                let options =
                    field("workforce_pool_user_project").map(|project| json!({"userProject": project}).to_string());
                token::form(
                    field("token_url")?,
                    &[
                        ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
                        ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
                        ("audience", field("audience")?),
                        ("scope", SCOPE),
                        ("subject_token_type", field("subject_token_type")?),
                        ("subject_token", subject_token),
                        ("options", &options.unwrap_or_default()),
                    ],
                )
            }
            _ => bail!(
                "the credential type is not supported; supported: service_account, external_account, authorized_user"
            ),
        }
    }

    /// Reads the token to exchange for an access token; empty for an authorized user. It is read each time because the
    /// platform rotates it.
    async fn subject_token(&self) -> anyhow::Result<String> {
        let source = &self.json["credential_source"];
        let content = match (source["file"].as_str(), source["url"].as_str()) {
            (Some(file), _) => config::read(&*self.env.fs, file.as_ref())?,
            (None, Some(url)) => {
                let mut request = http::Request::get(url);
                for (name, value) in source["headers"].as_object().into_iter().flatten() {
                    request = request.header(name, value.as_str().unwrap_or_default());
                }
                token::send(&self.client, request.body(HttpRequestBody::empty())?).await?
            }
            (None, None) => String::new(),
        };
        Ok(match source["format"]["type"] == "json" {
            true => text(&content.parse()?, text(&source["format"], "subject_token_field_name")?)?.to_owned(),
            false => content.trim().to_owned(),
        })
    }

    async fn fetch(&self) -> Fetched<GcpCredential> {
        let request = self.token_request(&self.subject_token().await.context("get the subject token")?)?;
        let response: Value = token::send(&self.client, request)
            .await
            .context("get an access token")?
            .parse()?;
        let bearer = header_safe("the access token", text(&response, "access_token")?)?;
        let Some(url) = self.json["service_account_impersonation_url"].as_str() else {
            let seconds = response["expires_in"].as_i64().unwrap_or(600).clamp(0, 86_400);
            return Ok((GcpCredential { bearer }, self.env.clock.now() + seconds * 1000));
        };
        let seconds = self.json["service_account_impersonation"]["token_lifetime_seconds"].as_u64();
        let body = json!({"scope": [SCOPE], "lifetime": format!("{}s", seconds.unwrap_or(3600))});
        let request = http::Request::post(url)
            .header("authorization", format!("Bearer {bearer}"))
            .header("content-type", "application/json")
            .body(body.to_string().into())?;
        let response: Value = token::send(&self.client, request)
            .await
            .context("impersonate the service account")?
            .parse()?;
        let bearer = header_safe("the access token", text(&response, "accessToken")?)?;
        Ok((GcpCredential { bearer }, token::expiry(text(&response, "expireTime")?)?))
    }
}
