//! Uploads to emulators that implement only the JSON API for them, as fake-gcs-server does. Thanos uses that API.

use crate::client::{buffered, fatal};
use http::{HeaderValue, Method, header::ETAG};
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};
use serde_json::Value;

/// Adds the parameters of the JSON API to each upload. An emulator with the XML API ignores them.
#[derive(Debug)]
pub(super) struct JsonUploads(pub(super) HttpClient);

#[async_trait::async_trait]
impl HttpService for JsonUploads {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() != Method::PUT || request.uri().query().is_some() {
            return self.0.execute(request).await;
        }
        // The object's name is one percent-encoded segment.
        let name = request.uri().path().rsplit('/').next().unwrap_or_default();
        let mut url = format!("{}?uploadType=media&name={name}", request.uri());
        if let Some(generation) = request.headers().get("x-goog-if-generation-match") {
            url += &format!("&ifGenerationMatch={}", generation.to_str().map_err(fatal)?);
        }
        *request.uri_mut() = url.parse::<http::Uri>().map_err(fatal)?;
        let (mut head, body) = buffered(self.0.execute(request).await?).await?.into_parts();
        let object: Value = body.parse().unwrap_or_default();
        if let (Some(etag), Some(generation)) = (object["etag"].as_str(), object["generation"].as_str()) {
            let value = |text: &str| HeaderValue::from_str(text).map_err(fatal);
            head.headers.insert(ETAG, value(&format!("{etag:?}"))?);
            head.headers.insert("x-goog-generation", value(generation)?);
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}
