//! Creates a missing container on first use.

use crate::client::{buffered, fatal};
use http::StatusCode;
use object_store::{
    azure::{AzureAuthorizer, AzureCredentialProvider},
    client::{HttpClient, HttpError, HttpRequest, HttpRequestBody, HttpResponse, HttpService},
};
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug)]
pub(super) struct CreateContainer {
    pub(super) client: HttpClient,
    pub(super) credentials: AzureCredentialProvider,
    pub(super) account: String,
    pub(super) url: String,
    /// Whether the container has been seen. If it disappears afterwards, that is an error and it is not created again.
    pub(super) existed: AtomicBool,
}

impl CreateContainer {
    async fn create(&self) -> anyhow::Result<()> {
        let mut request =
            http::Request::put(format!("{}?restype=container", self.url)).body(HttpRequestBody::empty())?;
        let credential = self.credentials.get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;
        let (head, body) = buffered(self.client.execute(request).await?).await?.into_parts();
        // A conflict means that another process created the container first.
        anyhow::ensure!(
            head.status.is_success() || head.status == StatusCode::CONFLICT,
            "{}: {body:.500}",
            head.status
        );
        tracing::info!("created the container {}", self.url);
        Ok(())
    }
}

#[async_trait::async_trait]
impl HttpService for CreateContainer {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if self.existed.load(Ordering::Relaxed) {
            return self.client.execute(request).await;
        }
        let mut response = self.client.execute(request.clone()).await?;
        if response
            .headers()
            .get("x-ms-error-code")
            .is_some_and(|code| code == "ContainerNotFound")
        {
            // Frees the connection, which may be the only one allowed.
            drop(response);
            self.create()
                .await
                .map_err(|error| fatal(error.context("create the missing container")))?;
            response = self.client.execute(request).await?;
        }
        self.existed.fetch_or(response.status().is_success(), Ordering::Relaxed);
        Ok(response)
    }
}
