//! Adds what `object_store` lacks to its S3 requests, and signs them again: the discovered region, version 1 listings,
//! object metadata, `Content-MD5`, the SSE-C key when an upload is completed, and `If-Match` without quotes.

use super::{
    address::{Address, is_region},
    services::Provider,
};
use crate::{
    client::{buffered, chunks, fatal, parameter, temporary},
    listing::{MARKER_TOKEN, xml_text},
    retry::is_temporary,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{
    HeaderMap, Method, StatusCode,
    header::{AUTHORIZATION, IF_MATCH},
};
use md5::{Digest as _, Md5};
use object_store::{
    CredentialProvider as _,
    aws::AwsAuthorizer,
    client::{HttpClient, HttpError, HttpRequest, HttpRequestBody, HttpResponse, HttpService},
};
use std::sync::OnceLock;

const CUSTOMER_KEY_HEADERS: &str = "x-amz-server-side-encryption-customer-";

#[derive(Debug)]
pub(super) struct Requests {
    pub(super) client: HttpClient,
    /// The credential provider; `None` for anonymous access.
    pub(super) credentials: Option<Provider>,
    pub(super) address: Address,
    /// The region for which `object_store` addresses and signs requests.
    pub(super) assumed_region: String,
    /// The bucket's region, once it is known from the configuration or confirmed by a successful request.
    pub(super) region: OnceLock<String>,
    /// Headers added to each request that creates an object.
    pub(super) object_headers: HeaderMap,
    /// The SSE-C headers with which multipart uploads begin.
    pub(super) customer_key: OnceLock<HeaderMap>,
    pub(super) content_md5: bool,
    pub(super) list_v1: bool,
    pub(super) trace: bool,
}

#[async_trait::async_trait]
impl HttpService for Requests {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.amend(&mut request).await.map_err(fatal)?;
        let unquoted = with_unquoted_etag(&request);
        match (self.dispatch(request).await?, unquoted) {
            (response, Some(unquoted)) if response.status() == StatusCode::PRECONDITION_FAILED => {
                drop(response);
                match self.dispatch(unquoted).await? {
                    // A 400 for the unquoted ETag means that the service requires the quotes, so report the first
                    // response's status (412).
                    mut second if second.status() == StatusCode::BAD_REQUEST => {
                        *second.status_mut() = StatusCode::PRECONDITION_FAILED;
                        Ok(second)
                    }
                    second => Ok(second),
                }
            }
            (response, _) => Ok(response),
        }
    }
}

/// Copies a conditional put with the quotes removed from `If-Match`, the only form that Ceph's gateway and its
/// derivatives accept.
fn with_unquoted_etag(request: &HttpRequest) -> Option<HttpRequest> {
    let etag = request
        .headers()
        .get(IF_MATCH)
        .filter(|_| request.method() == Method::PUT)?;
    let etag = etag.to_str().ok()?.strip_prefix('"')?.strip_suffix('"')?.parse().ok()?;
    let mut request = request.clone();
    request.headers_mut().insert(IF_MATCH, etag);
    Some(request)
}

impl Requests {
    async fn dispatch(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = match self.region.get() {
            Some(region) => self.send(request, region).await?,
            None => self.send_and_discover(request).await?,
        };
        // `object_store` retries by status alone, but S3 reports some temporary failures as client errors (4xx).
        if !matches!(response.status().as_u16(), 400..=403 | 409 | 499) {
            return Ok(response);
        }
        let response = buffered(response).await?;
        if !is_temporary(&response) {
            return Ok(response.map(Into::into));
        }
        if let Some(credentials) = &self.credentials
            && response.body().contains("ExpiredToken")
        {
            credentials.expire().await;
        }
        Err(temporary(format!("{}: {:.500}", response.status(), response.body())))
    }

    /// Adds the headers and parameters that `object_store` omits.
    async fn amend(&self, request: &mut HttpRequest) -> anyhow::Result<()> {
        let is_put = request.method() == Method::PUT;
        if is_put && self.content_md5 && !request.headers().contains_key("x-amz-copy-source") {
            let mut md5 = Md5::new();
            for chunk in chunks(request.body().clone()).await? {
                md5.update(chunk);
                tokio::task::consume_budget().await;
            }
            request
                .headers_mut()
                .insert("content-md5", STANDARD.encode(md5.finalize()).parse()?);
        }
        let creates = is_put && parameter(request, "uploadId").is_none() || parameter(request, "uploads").is_some();
        if creates && !self.object_headers.is_empty() {
            request.headers_mut().extend(self.object_headers.clone());
        }
        if request.method() == Method::POST && creates {
            let headers = request.headers().iter();
            let of_key = headers.filter(|(name, _)| name.as_str().starts_with(CUSTOMER_KEY_HEADERS));
            (self.customer_key).get_or_init(|| of_key.map(|(name, value)| (name.clone(), value.clone())).collect());
        } else if let (&Method::POST, Some(key)) = (request.method(), self.customer_key.get()) {
            request.headers_mut().extend(key.clone());
        }
        let token = parameter(request, "continuation-token");
        let marker = token.as_deref().and_then(|token| token.strip_prefix(MARKER_TOKEN));
        if marker.is_some() || self.list_v1 && token.is_none() && parameter(request, "list-type").is_some() {
            let uri = request.uri().to_string();
            let (base, query) = uri.split_once('?').unwrap_or((&uri, ""));
            let value = |name| query.split('&').find_map(|pair| pair.strip_prefix(name));
            let pairs = [
                ("delimiter", value("delimiter=")),
                ("marker", marker.or(value("start-after="))),
                ("max-keys", value("max-keys=")),
                ("prefix", value("prefix=").or(Some(""))),
            ];
            let pairs: Vec<_> = pairs
                .into_iter()
                .filter_map(|(name, value)| Some(format!("{name}={}", value?)))
                .collect();
            *request.uri_mut() = format!("{base}?{}", pairs.join("&")).parse()?;
        }
        Ok(())
    }

    async fn send(&self, mut request: HttpRequest, region: &str) -> Result<HttpResponse, HttpError> {
        if region != self.assumed_region {
            let (from, to) = (self.address.url(&self.assumed_region), self.address.url(region));
            *request.uri_mut() = request
                .uri()
                .to_string()
                .replacen(&from, &to, 1)
                .parse()
                .map_err(fatal)?;
        }
        // `object_store` repeats a request with its first signature, whose time or credential may have expired.
        if let Some(credentials) = &self.credentials {
            request.headers_mut().remove(AUTHORIZATION);
            let credential = credentials.get_credential().await.map_err(fatal)?;
            let digest = payload_digest(request.headers());
            request.headers_mut().remove("x-amz-security-token");
            AwsAuthorizer::new(&credential, "s3", region)
                .with_sign_payload(digest.is_some() || request.method() == Method::GET)
                .try_authorize(&mut request, digest.as_deref())
                .map_err(fatal)?;
        }
        let traced = self.trace.then(|| format!("{} {}", request.method(), request.uri()));
        let response = self.client.execute(request).await;
        if let Some(request) = traced {
            tracing::info!(result = ?response.as_ref().map(HttpResponse::status), "S3 request: {request}");
        }
        response
    }

    /// Sends a request while the region is unknown, and repeats it if the response reveals another region. The assumed
    /// region is tried first, so a correct guess needs no extra request or permission.
    async fn send_and_discover(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut region = self.assumed_region.clone();
        let (mut result, found) = match self.send(request.clone(), &region).await {
            Ok(response) if matches!(response.status().as_u16(), 301 | 307 | 400 | 403) => {
                let response = buffered(response).await?;
                let found = match named_region(&response) {
                    None => self.location().await,
                    named => named,
                };
                (Ok(response.map(Into::into)), found)
            }
            // A server may reject an upload to the wrong region by closing the connection, so ask it for the bucket's
            // region.
            Err(error) if request.method() == Method::PUT => (Err(error), self.location().await),
            other => (other, None),
        };
        if let Some(found) = found.filter(|found| *found != region) {
            region = found;
            result = self.send(request, &region).await;
        }
        if result.as_ref().is_ok_and(|response| response.status().is_success()) {
            self.region.get_or_init(|| region);
        }
        result
    }

    /// Queries the region with GetBucketLocation. On failure returns `None`, and the caller reports the original
    /// request's error.
    async fn location(&self) -> Option<String> {
        let url = format!("{}?location=", self.address.url(&self.assumed_region));
        let request = http::Request::get(url).body(HttpRequestBody::empty()).ok()?;
        let response = buffered(self.send(request, "us-east-1").await.ok()?).await.ok()?;
        named_region(&response).or_else(|| response.status().is_success().then(|| "us-east-1".to_owned()))
    }
}

fn named_region(response: &http::Response<String>) -> Option<String> {
    let header = response
        .headers()
        .get("x-amz-bucket-region")
        .and_then(|value| value.to_str().ok());
    let in_body = || {
        ["Region", "LocationConstraint"]
            .iter()
            .find_map(|name| xml_text(response.body(), name))
    };
    let region = header
        .map(str::to_owned)
        .or_else(in_body)
        .filter(|region| is_region(region))?;
    Some(if region == "EU" { "eu-west-1".to_owned() } else { region })
}

/// The SHA-256 that `object_store` computed; `None` for an unsigned payload.
fn payload_digest(headers: &HeaderMap) -> Option<Vec<u8>> {
    let hex = headers.get("x-amz-content-sha256")?.to_str().ok()?;
    (0..32)
        .map(|index| u8::from_str_radix(hex.get(2 * index..2 * index + 2)?, 16).ok())
        .collect()
}
