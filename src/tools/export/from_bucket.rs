//! Reads the selection from a bucket, through a store gateway of its own.

use super::{
    progress,
    selection::{Progress, Selected, Selection, report_omitted},
};
use crate::tools::import::HEAD_SPAN_MS;
use anyhow::{Context, bail, ensure};
use model::{
    env::Env,
    external::{COPY_LABEL, is_hidden},
    label::Labels,
    select::{Resolution, Select, SelectError, SelectRequest, SelectTenants as _, SeriesSet},
    tenant::Tenant,
    time::Moment,
};
use object_store::ObjectStore;
use prometheus_client::registry::Registry;
use querier::raw_only::{omitted, require_raw};
use std::{collections::BTreeSet, path::Path, sync::Arc};
use storage::{
    gateway::{Gateway, GatewaySettings},
    merge::{FailAlways, MergedSet},
};

/// Selects the series. Index headers are cached in `cache_dir`.
pub(super) async fn select(
    env: &Env,
    bucket: Arc<dyn ObjectStore>,
    default_tenant: Tenant,
    selection: &Selection,
    cache_dir: &Path,
) -> anyhow::Result<Selected> {
    let tenant = selection.tenant.as_ref().unwrap_or(&default_tenant).clone();
    let settings = GatewaySettings {
        default_tenant,
        // Chunks are read once, so a larger cache would not help.
        cache_memory_bytes: 16 << 20,
        cache_disk_bytes: 0,
        query_series_max: usize::MAX,
        query_chunks_max: usize::MAX,
        query_bytes_max: u64::MAX,
        ..GatewaySettings::new(cache_dir)
    };
    let gateway = Gateway::new(env.clone(), bucket.clone(), settings, &mut Registry::default());
    let gateway = gateway.with_ha_labels(vec![COPY_LABEL.to_owned()]);
    gateway.sync().await.context("list the bucket")?;
    // The first sync may have read only the manifest.
    if gateway.may_hold_more() {
        gateway.sync().await.context("list the bucket")?;
    }
    let Some(newest) = gateway.blocks_of(&tenant).iter().map(|meta| meta.range().max).max() else {
        let others = Vec::from_iter(gateway.tenants().iter().take(20).map(Tenant::to_string));
        bail!("the bucket has no readable block of the tenant {tenant}; --tenant may be one of {others:?}");
    };
    if newest < selection.range.max {
        let text = format!(
            "the tenant's blocks end at {}; use --server for samples that are not uploaded yet",
            Moment(newest)
        );
        ensure!(
            selection.required_until.is_none_or(|until| until <= newest),
            "{text}, or --omit=recent to go without them"
        );
        tracing::warn!("{text}");
    }

    let now = env.clock.now();
    if let Some(until) = selection.required_until.filter(|until| *until > now - HEAD_SPAN_MS) {
        let mut reaching = gateway.blocks_of(&tenant);
        reaching.retain(|meta| meta.range().max >= until);
        // A merged block may have the samples of any number of members.
        if reaching.iter().all(|meta| meta.compaction.level == 1) {
            let uploaders = BTreeSet::from_iter(reaching.iter().filter_map(|meta| Some(&meta.thanos.as_ref()?.labels)));
            let visible = uploaders.first().into_iter().copied().flatten();
            let visible = Labels::new(visible.filter(|(name, _)| !is_hidden(name)))?;
            let writers = membership::member::count_writers(&*bucket, &tenant, &visible, now).await?;
            ensure!(
                uploaders.len() >= writers,
                "only {} of {writers} ring members have uploaded their samples up to {}; use --server, POST to \
                 /api/v1/admin/flush first, or add --omit=recent to go without them",
                uploaders.len(),
                Moment(until)
            );
        }
    }

    let (mut names, found) = (BTreeSet::new(), progress::counter("listing {human_pos} series"));
    let mut listed = union(&*gateway.tenant(&tenant), selection, true).await?;
    while let Some(batch) = listed.next().await {
        for series in batch? {
            names.extend(series.labels.iter().map(|(name, _)| name.to_owned()));
            found.inc(1);
        }
    }
    drop(listed);

    let source = match selection.requires_raw {
        true => require_raw(|resolution| gateway.tenant_at(&tenant, resolution), true),
        false => {
            let (finest, mut spans) = (
                gateway.tenant_at(&tenant, Resolution::RAW.with_fallback(i64::MAX)),
                Vec::new(),
            );
            for matchers in &selection.selectors {
                spans.extend(omitted(&*finest, SelectRequest::new(matchers.clone(), selection.range)).await?);
            }
            report_omitted(&spans);
            gateway.tenant(&tenant)
        }
    };
    Ok(Selected {
        series: union(&*source, selection, false).await?,
        names,
        progress: Progress {
            bar: progress::bar(found.position()),
            counts_series: true,
        },
    })
}

async fn union(
    source: &dyn Select,
    selection: &Selection,
    labels_only: bool,
) -> Result<Box<dyn SeriesSet>, SelectError> {
    let mut sets = Vec::new();
    for matchers in &selection.selectors {
        let request = SelectRequest {
            labels_only,
            ..SelectRequest::new(matchers.clone(), selection.range)
        };
        sets.push(Some(source.select(request).await?));
    }
    Ok(Box::new(MergedSet::new(sets, 0, FailAlways)))
}
