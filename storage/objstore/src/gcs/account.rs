//! Google's access tokens: for service accounts, external accounts (workload identity federation), authorized users, and
//! the account of the machine.

use crate::{
    http::HttpConfig,
    token::{self, Fetched, header_safe, renewing},
    variables::Variables,
};
use anyhow::{Context, bail, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use config::Secret;
use model::env::Env;
use object_store::{
    client::{HttpClient, HttpRequest, HttpRequestBody},
    gcp::{GcpCredential, GcpCredentialProvider},
};
use rustls::{
    SignatureScheme,
    pki_types::{PrivateKeyDer, pem::PemObject as _},
};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

pub(super) const CLOUD_SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const TOKEN_URL: &str = "https://oauth2.googleapis.com/token";

/// A source of access tokens for Google's APIs. It fetches one on first use, and renews it in time.
pub struct GoogleTokens(GcpCredentialProvider);

impl GoogleTokens {
    /// Validates the credentials in `file`. Without one, it uses the Application Default Credentials.
    pub fn new(file: Option<&Path>, scopes: Vec<String>, env: &Env) -> anyhow::Result<Self> {
        let (variables, client) = (Variables::of_process(), HttpConfig::default().clients(env)?.credentials);
        let text = match file {
            Some(path) => Some(config::read(&*env.fs, path)?.into()),
            None => default_file(&variables, env)?,
        };
        let Some(text) = text else {
            let host = variables.get("GCE_METADATA_HOST").unwrap_or("metadata.google.internal");
            let query = form_urlencoded::Serializer::new(String::new())
                .append_pair("scopes", &scopes.join(","))
                .finish();
            let url = format!("http://{host}/computeMetadata/v1/instance/service-accounts/default/token?{query}");
            return Ok(Self(renewing(
                (url, client, env.clone()),
                |machine| Box::pin(of_machine(machine)),
                env,
            )));
        };
        let json = text.expose().parse().context("the credentials are not valid JSON")?;
        provider(json, scopes, client, env).map(Self)
    }

    /// Returns a valid token, or else the last one.
    pub async fn get(&self) -> anyhow::Result<String> {
        Ok(self.0.get_credential().await?.bearer.clone())
    }
}

/// Reads the file of the Application Default Credentials, if there is one.
pub(super) fn default_file(variables: &Variables, env: &Env) -> anyhow::Result<Option<Secret>> {
    let named = variables.get("GOOGLE_APPLICATION_CREDENTIALS");
    ensure!(
        !named.is_some_and(|path| path.contains('"')),
        "GOOGLE_APPLICATION_CREDENTIALS must be a path, not JSON"
    );
    let usual = variables.in_home(".config/gcloud/application_default_credentials.json");
    let path = named
        .map(PathBuf::from)
        .or(usual.filter(|path| env.fs.size(path).is_ok()));
    path.map(|path| config::read(&*env.fs, &path).map(Secret::from))
        .transpose()
}

/// Validates a credentials file. Tokens are fetched on first use.
pub(super) fn provider(
    json: Value,
    scopes: Vec<String>,
    client: HttpClient,
    env: &Env,
) -> anyhow::Result<GcpCredentialProvider> {
    let account = Account {
        json,
        scopes,
        client,
        env: env.clone(),
    };
    account.token_request("")?;
    Ok(renewing(account, |account| Box::pin(account.fetch()), env))
}

async fn of_machine((url, client, env): &(String, HttpClient, Env)) -> Fetched<GcpCredential> {
    let request = http::Request::get(url).header("metadata-flavor", "Google");
    access_token(client, request.body(HttpRequestBody::empty())?, env).await
}

async fn access_token(client: &HttpClient, request: HttpRequest, env: &Env) -> Fetched<GcpCredential> {
    let response: Value = token::send(client, request)
        .await
        .context("get an access token")?
        .parse()?;
    let bearer = header_safe("the access token", text(&response, "access_token")?)?;
    let seconds = response["expires_in"].as_i64().unwrap_or(600).clamp(0, 86_400);
    Ok((GcpCredential { bearer }, env.clock.now() + seconds * 1000))
}

/// A Google credentials file and the client that fetches its tokens. It does not derive `Debug`, because `json` holds
/// secrets.
struct Account {
    json: Value,
    scopes: Vec<String>,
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
        let url = field("token_uri").unwrap_or(TOKEN_URL);
        match field("type")? {
            "service_account" => token::form(
                url,
                &[
                    ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"),
                    ("assertion", &self.assertion(url)?),
                ],
            ),
            "authorized_user" => token::form(
                url,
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
                // A token that is exchanged once more needs the scope for impersonation.
                let scope = field("service_account_impersonation_url")
                    .map_or(self.scopes.join(" "), |_| CLOUD_SCOPE.to_owned());
                token::form(
                    field("token_url")?,
                    &[
                        ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
                        ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
                        ("audience", field("audience")?),
                        ("scope", &scope),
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

    /// Returns the signed JSON Web Token with which a service account asks `audience` for an access token.
    fn assertion(&self, audience: &str) -> anyhow::Result<String> {
        let key = PrivateKeyDer::from_pem_slice(text(&self.json, "private_key")?.as_bytes()).ok();
        let key = key.and_then(|key| rustls::crypto::ring::sign::any_supported_type(&key).ok());
        let signer = key.and_then(|key| key.choose_scheme(&[SignatureScheme::RSA_PKCS1_SHA256]));
        let signer = signer.context("private_key is not an RSA key in PEM format")?;
        let (now, key_id) = (self.env.clock.now() / 1000, self.json["private_key_id"].as_str());
        let header = json!({"alg": "RS256", "typ": "JWT", "kid": key_id.unwrap_or_default()});
        let claims = json!({
            "iss": text(&self.json, "client_email")?, "scope": self.scopes.join(" "), "aud": audience,
            "iat": now, "exp": now + 3600,
        });
        let message = [header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = signer.sign(message.as_bytes())?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Reads the token to exchange for an access token; empty for other accounts. It is read each time because the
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
        let (credential, expires_at) = access_token(&self.client, request, &self.env).await?;
        let Some(url) = self.json["service_account_impersonation_url"].as_str() else {
            return Ok((credential, expires_at));
        };
        let seconds = self.json["service_account_impersonation"]["token_lifetime_seconds"].as_u64();
        let body = json!({"scope": self.scopes, "lifetime": format!("{}s", seconds.unwrap_or(3600))});
        let request = http::Request::post(url)
            .header("authorization", format!("Bearer {}", credential.bearer))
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

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::{
        Rng,
        memory::MemoryFs,
        testing::{TestClock, TestSpawn},
    };
    use std::{process::Command, sync::Arc};

    struct Zero;

    impl Rng for Zero {
        fn next_u64(&self) -> u64 {
            0
        }
    }

    fn openssl(arguments: &str, variables: &[(&str, &str)]) -> Vec<u8> {
        let mut command = Command::new("bash");
        command
            .args(["-c", &format!("openssl {arguments}")])
            .envs(variables.to_vec());
        command.output().unwrap().stdout
    }

    #[test]
    #[ignore = "needs openssl"]
    fn service_account_signs_its_scopes_as_openssl_does() {
        let key = String::from_utf8(openssl("genpkey -algorithm RSA", &[])).unwrap();
        let env = Env {
            clock: TestClock::new(5000),
            rng: Arc::new(Zero),
            fs: Arc::new(MemoryFs::new()),
            spawn: Arc::new(TestSpawn::Deterministic),
        };
        let account = Account {
            json: json!({"private_key": key, "client_email": "robot"}),
            scopes: vec!["a".to_owned(), "b".to_owned()],
            client: HttpConfig::default().clients(&env).unwrap().credentials,
            env,
        };
        let assertion = account.assertion("there").unwrap();
        let (message, signature) = assertion.rsplit_once('.').unwrap();
        let sign = r#"dgst -sha256 -sign <(echo "$KEY") <(printf %s "$MESSAGE")"#;
        let expected = openssl(sign, &[("KEY", &key), ("MESSAGE", message)]);
        assert_eq!(URL_SAFE_NO_PAD.decode(signature).unwrap(), expected);
        let claims = URL_SAFE_NO_PAD.decode(message.split_once('.').unwrap().1).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&claims).unwrap(),
            json!({"iss": "robot", "scope": "a b", "aud": "there", "iat": 5, "exp": 3605})
        );
    }
}
