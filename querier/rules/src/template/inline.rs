//! Expands one template for one sample, in the caller.

use super::{Expansion, Setting, Templates};
use crate::backend::Failure;
use model::{label::Labels, tenant::Tenant, time::Timestamp};
use promql::value::VectorSample;
use std::{collections::BTreeMap, sync::Arc};

pub(crate) struct Template(Arc<Templates>);

pub(crate) struct Scope(Timestamp, Labels, Arc<str>);

impl Scope {
    pub(crate) fn new(at: Timestamp, external_labels: Labels, external_url: Arc<str>) -> Self {
        Self(at, external_labels, external_url)
    }
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let annotations = BTreeMap::from([("text".to_owned(), text.to_owned())]);
        super::check(text).map(|()| Self(Templates::new("", &BTreeMap::new(), &annotations)))
    }

    pub(crate) async fn expand<F: Future<Output = Result<Vec<VectorSample>, Failure>>>(
        &self,
        sample: &VectorSample,
        scope: &mut Scope,
        query: impl Fn(String) -> F,
    ) -> String {
        let setting = Setting {
            expander: None,
            tenant: &Tenant::default(),
            file: "",
            group: "",
            at: scope.0,
            external_labels: &scope.1,
            external_url: &scope.2,
        };
        match Expansion::new(self.0.clone(), std::slice::from_ref(sample), setting)
            .next(query)
            .await
        {
            Ok((_, annotations)) => annotations.get("text").unwrap_or_default().to_owned(),
            Err(error) => format!("<error expanding template: {error}>"),
        }
    }
}
