//! Causes the real fault behind each shipped alert, and checks that the alert fires in a real Prometheus and is listed
//! on the Overview page. The alerts of the Thanos mixin are tested too. `make alerts` runs these tests.
//!
//! The expressions are unchanged; only each `for` is shortened.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

mod faults;
mod rig;
mod bucket;
mod dashboard;
mod queries;
mod ring;
mod rules;
mod setup;
mod writes;

use std::collections::BTreeSet;

/// Declares a test for each scenario, which fails unless it has seen the listed alerts fire.
macro_rules! scenarios {
    ($($module:ident::$name:ident: $alerts:literal,)*) => {
        const COVERED: &[&str] = &[$($alerts),*];
        $(
            #[test]
            #[ignore = "takes minutes and needs its own namespaces: make alerts"]
            fn $name() -> anyhow::Result<()> {
                rig::Rig::run($alerts, $module::$name)
            }
        )*
    };
}

scenarios! {
    dashboard::healthy_cluster: "ThanosCompactIsDown ThanosQueryIsDown ThanosReceiveIsDown ThanosRuleIsDown
        ThanosSidecarIsDown ThanosStoreIsDown NarthexDown NarthexNoCompactor",
    dashboard::ingesters_behind_a_router: "",
    writes::full_disk: "NarthexDiskFilling NarthexWalUnwritable NarthexWritesFailing NarthexBlockCutFailing
        ThanosReceiveHttpRequestErrorRateHigh",
    writes::slow_disk: "NarthexDiskHanging NarthexWritesSlow ThanosReceiveHttpRequestLatencyHigh",
    writes::exploding_label: "NarthexSamplesRejected NarthexSeriesExplosion ThanosReceiveTenantLimitedByHeadSeries",
    writes::too_many_exemplars: "NarthexExemplarsDropped",
    writes::wrong_url: "NarthexWritesRefused",
    writes::too_little_memory: "NarthexMemoryPressure NarthexMemoryExhausted",
    writes::invalid_files: "NarthexReloadFailed ThanosReceiveConfigReloadFailure ThanosReceiveLimitsConfigReloadFailure
        ThanosReceiveHighHashringFileRefreshFailures",
    writes::failing_uploads: "NarthexBlocksNotUploaded ThanosReceiveNoUpload",
    writes::damaged_local_block: "NarthexLocalBlocksQuarantined",
    writes::damaged_wal: "NarthexLocalSamplesLost",
    writes::lost_pushgateway_series: "NarthexPushgatewayWritesFailing NarthexPushgatewayFilesDamaged",
    ring::lost_members: "NarthexPeerUnreachable NarthexUnderReplicated NarthexNoWriteQuorum NarthexRingHasNoLeader
        NarthexPushgatewayOutOfSync ThanosReceiveHighForwardRequestFailures",
    ring::member_with_full_disk: "NarthexConsensusStopped NarthexDeletionFailing
        ThanosReceiveHighForwardRequestFailures",
    ring::wrong_processes: "NarthexDuplicateMember NarthexWrongNodeAtAddress",
    ring::wrong_buckets: "NarthexBucketNotShared NarthexForeignWriter",
    setup::mistakes: "NarthexSettingsDiffer NarthexMimirBlocksNotServed NarthexGrpcUnprotected",
    setup::neglect: "NarthexCertificateExpiring NarthexTlsHandshakesFailing NarthexBackupOverdue
        NarthexReplicaLabelConflict NarthexRulesNotLoaded",
    setup::wrong_clock: "NarthexClockWrong",
    setup::no_compactor: "NarthexRetentionNotApplied",
    setup::single_copy: "NarthexRingKeepsOneCopy",
    bucket::bucket_outage: "NarthexBucketSyncFailing NarthexBucketFailing NarthexStoreApiFailing NarthexQueriesFailing
        ThanosStoreBucketHighOperationFailures ThanosStoreGrpcErrorRate ThanosQueryGrpcServerErrorRate
        ThanosQueryHttpRequestQueryErrorRateHigh ThanosQueryHttpRequestQueryRangeErrorRateHigh",
    bucket::read_only_bucket: "NarthexBucketPermissionMissing",
    bucket::slow_bucket: "NarthexBucketSlow NarthexStoreApiSlow NarthexQueriesSlow ThanosStoreSeriesGateLatencyHigh
        ThanosStoreObjstoreOperationLatencyHigh ThanosQueryOverload ThanosQueryInstantLatencyHigh
        ThanosQueryRangeLatencyHigh",
    bucket::unusable_indexes: "NarthexHeaderCacheOverflowing NarthexBlocksUnreadable",
    bucket::damaged_blocks: "NarthexCompactedBlockLost NarthexBlocksQuarantined NarthexCompactionBlocked
        ThanosCompactHalted ThanosCompactHighCompactionFailures",
    bucket::scrubbed_blocks: "NarthexBlockHealed NarthexStoredSamplesLost",
    bucket::compactor_without_bucket: "NarthexCompactionFailing NarthexCompactorStalled ThanosCompactHasNotRun
        ThanosCompactBucketHighOperationFailures ThanosCompactMultipleRunning",
    bucket::failing_replication: "ThanosBucketReplicateErrorRate",
    queries::lost_endpoint: "NarthexEndpointDown ThanosQueryGrpcClientErrorRate ThanosRuleHighRuleEvaluationWarnings",
    queries::frontend_without_querier: "NarthexQueriesFailing",
    queries::no_name_server: "NarthexDnsFailing ThanosQueryHighDNSFailures ThanosRuleQueryHighDNSFailures
        ThanosRuleAlertmanagerHighDNSFailures",
    queries::sidecar_faults: "NarthexSidecarLostPrometheus ThanosSidecarNoConnectionToStartedPrometheus
        ThanosSidecarBucketOperationsFailed",
    rules::lost_querier: "NarthexRulesFailing NarthexRulerSilent ThanosRuleHighRuleEvaluationFailures",
    rules::hanging_querier: "NarthexRuleEvaluationsMissed NarthexRulesDelayed ThanosRuleRuleEvaluationLatencyHigh
        ThanosRuleNoEvaluationFor10Intervals ThanosNoRuleEvaluations",
    rules::invalid_rules: "NarthexTemplatesFailing NarthexRuleGroupInvalid ThanosRuleConfigReloadFailure",
    rules::failing_destinations: "NarthexRuleOutputNotSent NarthexAlertsNotDelivered NarthexAlertsDropped
        ThanosRuleSenderIsFailingAlerts ThanosRuleQueueIsDroppingAlerts",
    rules::damaged_output: "ThanosRuleGrpcErrorRate",
}

fn covered(prefix: &str) -> BTreeSet<&'static str> {
    let alerts = COVERED.iter().flat_map(|alerts| alerts.split_whitespace());
    alerts.filter(|alert| alert.starts_with(prefix)).collect()
}

#[test]
fn every_shipped_alert_has_a_scenario() {
    let rules = rig::source(rig::SHIPPED);
    let shipped = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(BTreeSet::from_iter(shipped), covered("Narthex"));
}

#[test]
fn every_working_alert_of_the_mixin_has_a_scenario() {
    let page = rig::source("docs/reference/thanos-alerts.md");
    let rows = page.lines();
    // The note of an alert that does not work begins with its status in bold.
    let rows = rows.filter(|row| row.starts_with("| Thanos") && !row.contains("| **"));
    let cells = rows.filter_map(|row| Some(row.strip_prefix("| ")?.split_once(" | ")?.0));
    let working = cells.flat_map(|cell| cell.split(", "));
    assert_eq!(BTreeSet::from_iter(working), covered("Thanos"));
}
