//! Reads a limits file in the format of Thanos Receive, which has the single key `write`.

use super::LimitsFile;
use crate::checked_limits::CheckedLimits;
use cluster::limits::Limits;
use config::Node;
use model::tenant::Tenant;

pub(super) fn parse(root: &Node) -> anyhow::Result<LimitsFile> {
    root.check_keys(&["write"])?;
    let write = root.get("write");
    write.check_keys(&["global", "default", "tenants"])?;
    let global = write.get("global");
    global.check_keys(&[
        "max_concurrency",
        "meta_monitoring_url",
        "meta_monitoring_limit_query",
        "meta_monitoring_http_client",
    ])?;
    if !global.is_blank() {
        tracing::warn!(
            "write.global in the limits file is unnecessary: memory bounds the writes in flight, and each node counts its series"
        );
    }
    let counts_series = !global.get("meta_monitoring_url").text()?.is_empty();
    let limits = |node: &Node| {
        node.check_keys(&["request", "head_series_limit"])?;
        let request = node.get("request");
        request.check_keys(&["size_bytes_limit", "series_limit", "samples_limit"])?;
        let series: Option<u64> = node.get("head_series_limit").decode()?;
        if !counts_series && series.is_some_and(|series| series > 0) {
            tracing::warn!("as in Thanos, head_series_limit has no effect without meta_monitoring_url");
        }
        CheckedLimits::new(Limits {
            request_bytes_max: request.get("size_bytes_limit").decode()?,
            request_series_max: request.get("series_limit").decode()?,
            request_samples_max: request.get("samples_limit").decode()?,
            active_series_max: series.filter(|_| counts_series),
            ..Limits::default()
        })
    };
    let mut file = LimitsFile {
        default: limits(&write.get("default"))?,
        ..LimitsFile::default()
    };
    for (id, node) in write.get("tenants").entries()? {
        file.tenants
            .insert(Tenant::new(id.text()?).map_err(|error| id.error(error))?, limits(node)?);
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use crate::limits::parse;

    #[test]
    fn thanos_limits_file_parses_to_the_same_limits_as_the_native_one() {
        let thanos = "write:\n  global: {max_concurrency: 30, meta_monitoring_url: 'http://localhost:9090'}\n  \
                      default: {request: {size_bytes_limit: 1024, series_limit: 9}, head_series_limit: 1000}\n  \
                      tenants: {acme: {request: {series_limit: 0, samples_limit: 5}}}\n";
        let native = "default: {request_bytes_max: 1024, request_series_max: 9, active_series_max: 1000}\n\
                      tenants: {acme: {request_series_max: 0, request_samples_max: 5}}";
        assert_eq!(parse(thanos).unwrap(), parse(native).unwrap());
        assert_eq!(
            parse("write: {default: {head_series_limit: 1}}").unwrap(),
            parse("").unwrap()
        );
        let error = parse(&thanos.replace("samples_limit", "sample_limit"))
            .unwrap_err()
            .to_string();
        assert!(error.contains("line 4") && error.contains("samples_limit"), "{error}");
    }
}
