//! Deletes with Delete Blob instead of Blob Batch, which needs the permission to write containers, and removes the
//! directories that a deletion leaves empty in a hierarchical namespace.

use crate::{
    client::{buffered, fatal, parameter},
    layout::Delete,
};
use http::{
    HeaderValue, StatusCode,
    header::{AUTHORIZATION, CONTENT_LENGTH, ETAG, LAST_MODIFIED},
};
use object_store::{
    azure::{AzureAuthorizer, AzureCredentialProvider},
    client::{HttpClient, HttpError, HttpRequest, HttpRequestBody, HttpResponse, HttpService},
};
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug)]
pub(super) struct Deletions {
    pub(super) client: HttpClient,
    pub(super) credentials: AzureCredentialProvider,
    pub(super) account: String,
    /// Whether a listing has shown a directory, which proves a hierarchical namespace. In a flat one, the name of an
    /// object's parent may belong to another object, which must not be deleted.
    pub(super) is_hierarchical: AtomicBool,
}

impl Deletions {
    async fn list(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let page = buffered(self.client.execute(request).await?).await?;
        let has_directory = page.body().contains("<ResourceType>directory<");
        self.is_hierarchical.fetch_or(has_directory, Ordering::Relaxed);
        Ok(page.map(Into::into))
    }

    async fn send(&self, request: http::request::Builder, is_signed: bool) -> Result<HttpResponse, HttpError> {
        let mut request = request.body(HttpRequestBody::empty()).map_err(fatal)?;
        if is_signed {
            let credential = self.credentials.get_credential().await.map_err(fatal)?;
            (AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)).map_err(fatal)?;
        }
        Ok(buffered(self.client.execute(request).await?).await?.map(Into::into))
    }

    async fn delete(&self, head: HttpRequest, Delete { directories }: Delete) -> Result<HttpResponse, HttpError> {
        let uri = head.uri().to_string();
        // The only query is a shared access signature.
        let (url, signature) = uri.split_once('?').unwrap_or((&uri, ""));
        let is_signed = !signature.is_empty() || head.headers().contains_key(AUTHORIZATION);
        let blob = http::Request::delete(url).header("x-ms-delete-snapshots", "include");
        let mut response = self.send(blob, is_signed).await?;
        if !is_gone(&response) {
            return Ok(response);
        }
        let parents = url.rmatch_indices('/').map(|(end, _)| &url[..end]).take(directories);
        for parent in parents.filter(|_| self.is_hierarchical.load(Ordering::Relaxed)) {
            // The service refuses to delete a directory that has entries.
            let removed = self.send(http::Request::delete(parent), is_signed).await;
            if !removed.as_ref().is_ok_and(is_gone) {
                break;
            }
        }
        // `object_store` requires these in the response to a `HEAD`.
        let headers = [
            (CONTENT_LENGTH, "0"),
            (ETAG, "0"),
            (LAST_MODIFIED, "Thu, 01 Jan 1970 00:00:00 GMT"),
        ];
        (response.headers_mut()).extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        Ok(response)
    }
}

fn is_gone(response: &HttpResponse) -> bool {
    response.status().is_success() || response.status() == StatusCode::NOT_FOUND
}

#[async_trait::async_trait]
impl HttpService for Deletions {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match request.extensions().get::<Delete>().copied() {
            Some(delete) => self.delete(request, delete).await,
            None if parameter(&request, "comp").as_deref() == Some("list") => self.list(request).await,
            None => self.client.execute(request).await,
        }
    }
}
