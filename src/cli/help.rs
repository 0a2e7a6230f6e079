//! Help for newcomers: a short `-h`, and advice on the flags of Prometheus.

use clap::{
    Command,
    error::{ContextKind, ContextValue, ErrorKind},
};

const COMMON: &str = "config.file http.address web.config.file log.level";

/// The other flags that `-h` lists for a role, and two examples.
fn essentials(name: &str) -> Option<(&'static str, [&'static str; 2])> {
    Some(match name {
        "narthex" => (
            "data.dir objstore.config-file retention query.replica-label rule-file alertmanagers.url",
            [
                "--data.dir=/var/lib/narthex --retention=90d",
                "--http.address=:10902 --web.config.file=web.yml --objstore.config-file=bucket.yml",
            ],
        ),
        "receive" => (
            "data.dir objstore.config-file grpc.address grpc.config.file cluster.join cluster.advertise \
             cluster.replication-factor",
            [
                "receive --objstore.config-file=bucket.yml",
                "receive --config.file=ring.yml --grpc.address=:10901 --cluster.advertise=node1:10901",
            ],
        ),
        "store" => (
            "data.dir objstore.config-file grpc.address grpc.config.file store.min-time store.max-time",
            [
                "store --objstore.config-file=bucket.yml",
                "store --objstore.config-file=bucket.yml --store.min-time=-30d",
            ],
        ),
        "query" => (
            "cluster.join endpoint objstore.config-file grpc.config.file query.replica-label",
            [
                "query --cluster.join=node1:10901 --objstore.config-file=bucket.yml",
                "query --endpoint=a:10901 --endpoint=b:10901",
            ],
        ),
        "query-frontend" => (
            "query-frontend.downstream-url query-range.split-interval query-range.cache-bytes query-range.redis-url",
            [
                "query-frontend --query-frontend.downstream-url=http://querier:10902",
                "query-frontend --config.file=frontend.yml --query-range.cache-bytes=1GiB",
            ],
        ),
        "compact" => (
            "data.dir objstore.config-file wait retention compact.block-format",
            [
                "compact --objstore.config-file=bucket.yml",
                "compact --objstore.config-file=bucket.yml --wait --retention=1y",
            ],
        ),
        "rule" => (
            "data.dir query rule-file alertmanagers.url remote-write.config-file",
            [
                "rule --query=querier:10902 --rule-file=rules.yml --alertmanagers.url=http://alerts:9093",
                "rule --query=querier:10902 --rule-file=rules.yml --remote-write.config-file=write.yml",
            ],
        ),
        "sidecar" => (
            "prometheus.url tsdb.path objstore.config-file grpc.address grpc.config.file",
            [
                "sidecar --prometheus.url=http://localhost:9090",
                "sidecar --tsdb.path=/prometheus --objstore.config-file=bucket.yml",
            ],
        ),
        _ => return None,
    })
}

/// Limits the `-h` of a role to its essential flags, and adds examples.
pub(super) fn shorten(command: Command) -> Command {
    let Some((flags, [first, second])) = essentials(command.get_name()) else {
        return command;
    };
    let examples = format!("Examples:\n  narthex {first}\n  narthex {second}");
    command
        .mut_args(|arg| {
            let is_listed = COMMON
                .split(' ')
                .chain(flags.split(' '))
                .any(|flag| arg.get_long() == Some(flag));
            arg.hide_short_help(!is_listed)
        })
        .after_help(format!("{examples}\n\nUse --help to list all flags."))
        .after_long_help(examples)
}

/// What to do instead of giving a flag of Prometheus.
fn advice(flag: &str) -> Option<&'static str> {
    Some(match flag.strip_prefix("--")? {
        "storage.tsdb.path" => "use --data.dir with a new directory; `narthex tools import` brings Prometheus's data",
        "storage.tsdb.retention" | "storage.tsdb.retention.time" => "use --retention",
        "storage.tsdb.retention.size" => "use --retention.size",
        "storage.remote.read-sample-limit" => "use --query.remote-read-samples-max",
        "storage.remote.read-concurrent-limit" => "use --query.remote-read-concurrency",
        "web.listen-address" => "use --http.address",
        "web.enable-remote-write-receiver" | "web.enable-otlp-receiver" => "leave it out: that receiver is always on",
        "web.enable-lifecycle" => "leave it out: SIGHUP reloads the rule files",
        "query.max-concurrency" => "use --query.concurrency",
        "rules.alert.for-outage-tolerance" => "use --for-outage-tolerance",
        "rules.alert.for-grace-period" => "use --for-grace-period",
        "rules.alert.resend-delay" => "use --resend-delay",
        "rules.max-concurrent-evals" => "use --rule.concurrency",
        "alertmanager.timeout" => "use --alertmanagers.send-timeout",
        "auto-gomemlimit" | "auto-gomemlimit.ratio" => "the memory limit is detected; to lower it, use --memory.limit",
        name if name == "agent" || name.starts_with("storage.agent.") || name.starts_with("scrape.") => {
            "Narthex does not scrape: keep Prometheus, and let it send by remote write"
        }
        name if name.starts_with("storage.") || name.starts_with("web.console.") => {
            "leave it out: it has no counterpart"
        }
        _ => return None,
    })
}

/// For a flag of Prometheus, replaces the suggestion of a flag that is merely spelt alike.
pub(super) fn advise(error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg)
        && let Some(advice) = advice(flag)
    {
        let text = format!("unexpected argument '{flag}' found\n\n  tip: this is a flag of Prometheus; {advice}\n");
        return clap::Error::raw(error.kind(), text);
    }
    error
}
