# narthex tools rules test alerts.test.yml
# In each test, the alert must fire for the instance "bad" only, and not before its `for` has passed.
rule_files: [alerts.yml]
tests:
  - name: NarthexDown
    interval: 1m
    input_series:
      - {series: 'up{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'up{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexDown, eval_time: 1m}
      - alertname: NarthexDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad cannot be scraped, runbook: "docs/runbook.md#narthexdown"}
  - name: NarthexWalUnwritable
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_wal_healthy{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'narthex_ingest_wal_healthy{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexWalUnwritable, eval_time: 0m}
      - alertname: NarthexWalUnwritable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad cannot write its WAL and refuses writes, runbook: "docs/runbook.md#narthexwalunwritable"}
  - name: NarthexDiskHanging
    interval: 1m
    input_series:
      - {series: 'narthex_ring_disk_hanging{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_ring_disk_hanging{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexDiskHanging, eval_time: 0m}
      - alertname: NarthexDiskHanging
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad waits for its disk and takes no writes, runbook: "docs/runbook.md#narthexdiskhanging"}
  - name: NarthexWritesFailing
    interval: 1m
    input_series:
      - {series: 'narthex_receiver_write_requests_total{job="narthex", instance="bad", code="503"}', values: 0+10x90}
      - {series: 'narthex_receiver_write_requests_total{job="narthex", instance="bad", code="204"}', values: 0+90x90}
      - {series: 'narthex_receiver_write_requests_total{job="narthex", instance="good", code="503"}', values: 0+1x90}
      - {series: 'narthex_receiver_write_requests_total{job="narthex", instance="good", code="204"}', values: 0+99x90}
    alert_rule_test:
      - {alertname: NarthexWritesFailing, eval_time: 9m}
      - alertname: NarthexWritesFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad fails more than 5% of writes, runbook: "docs/runbook.md#narthexwritesfailing"}
  - name: NarthexSamplesRejected
    interval: 1m
    input_series:
      - {series: 'narthex_receiver_samples_rejected_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_receiver_samples_rejected_total{job="narthex", instance="good"}', values: 0 5x89}
    alert_rule_test:
      - {alertname: NarthexSamplesRejected, eval_time: 14m}
      - alertname: NarthexSamplesRejected
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad keeps rejecting samples, runbook: "docs/runbook.md#narthexsamplesrejected"}
  - name: NarthexSeriesExplosion
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_series_explosion_refusals{job="narthex", instance="a", tenant="bad", metric="hits", label="user"}', values: 1+100x90}
      - {series: 'narthex_ingest_series_explosion_refusals{job="narthex", instance="b", tenant="bad", metric="hits", label="user"}', values: 1+100x90}
      - {series: 'narthex_ingest_series_explosion_refusals{job="narthex", instance="a", tenant="good", metric="up", label="pod"}', values: 9x3 stale}
    alert_rule_test:
      - {alertname: NarthexSeriesExplosion, eval_time: 4m}
      - alertname: NarthexSeriesExplosion
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, tenant: bad, metric: hits, label: user, severity: warning}
            exp_annotations: {summary: New series of hits in tenant bad are refused because of the label user, runbook: "docs/runbook.md#narthexseriesexplosion"}
  - name: NarthexMemoryExhausted
    interval: 1m
    input_series:
      - {series: 'narthex_memory_refusals_total{job="narthex", instance="bad", demand="new_series"}', values: 0+1x90}
      - {series: 'narthex_memory_refusals_total{job="narthex", instance="good", demand="large_read"}', values: 0+1x90}
    alert_rule_test:
      - {alertname: NarthexMemoryExhausted, eval_time: 9m}
      - alertname: NarthexMemoryExhausted
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, demand: new_series, severity: critical}
            exp_annotations: {summary: bad keeps refusing work for lack of memory, runbook: "docs/runbook.md#narthexmemoryexhausted"}
  - name: NarthexNoWriteQuorum
    interval: 1m
    input_series:
      - {series: 'narthex_ring_write_quorum_reachable{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'narthex_ring_write_quorum_reachable{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexNoWriteQuorum, eval_time: 1m}
      - alertname: NarthexNoWriteQuorum
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad cannot reach a write quorum, runbook: "docs/runbook.md#narthexnowritequorum"}
  - name: NarthexPeerUnreachable
    interval: 1m
    input_series:
      - {series: 'narthex_receiver_peer_up{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'narthex_receiver_peer_up{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexPeerUnreachable, eval_time: 4m}
      - alertname: NarthexPeerUnreachable
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad cannot replicate to a ring member, runbook: "docs/runbook.md#narthexpeerunreachable"}
  - name: NarthexWrongNodeAtAddress
    interval: 1m
    input_series:
      - {series: 'narthex_ring_identity_mismatches_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_ring_identity_mismatches_total{job="narthex", instance="good"}', values: 5x90}
    alert_rule_test:
      - {alertname: NarthexWrongNodeAtAddress, eval_time: 9m}
      - alertname: NarthexWrongNodeAtAddress
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad finds another process at the address of a ring member, runbook: "docs/runbook.md#narthexwrongnodeataddress"}
  - name: NarthexDuplicateMember
    interval: 1m
    input_series:
      - {series: 'narthex_ring_duplicate_member{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_ring_duplicate_member{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexDuplicateMember, eval_time: 0m}
      - alertname: NarthexDuplicateMember
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad runs on a copy of a data directory and serves nothing, runbook: "docs/runbook.md#narthexduplicatemember"}
  - name: NarthexBucketNotShared
    interval: 1m
    input_series:
      - {series: 'narthex_ring_members_with_other_bucket{job="narthex", instance="bad"}', values: 2x90}
      - {series: 'narthex_ring_members_with_other_bucket{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexBucketNotShared, eval_time: 9m}
      - alertname: NarthexBucketNotShared
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad has another bucket than other members, runbook: "docs/runbook.md#narthexbucketnotshared"}
  - name: NarthexForeignWriter
    interval: 1m
    input_series:
      - {series: 'narthex_ring_foreign_writers{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_ring_foreign_writers{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexForeignWriter, eval_time: 9m}
      - alertname: NarthexForeignWriter
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad shares its bucket and labels with another ring, runbook: "docs/runbook.md#narthexforeignwriter"}
  - name: NarthexUnderReplicated
    interval: 1m
    input_series:
      - {series: 'narthex_ring_under_replicated{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_ring_under_replicated{job="narthex", instance="good"}', values: 1x32 0x57}
    alert_rule_test:
      - {alertname: NarthexUnderReplicated, eval_time: 44m}
      - alertname: NarthexUnderReplicated
        eval_time: 47m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad knows of samples with too few copies, runbook: "docs/runbook.md#narthexunderreplicated"}
  - name: NarthexRingHasNoLeader
    interval: 1m
    input_series:
      - {series: 'narthex_cluster_has_leader{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'narthex_cluster_has_leader{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexRingHasNoLeader, eval_time: 4m}
      - alertname: NarthexRingHasNoLeader
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad knows no consensus leader, runbook: "docs/runbook.md#narthexringhasnoleader"}
  - name: NarthexBlocksNotUploaded
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_blocks_unshipped{job="narthex", instance="bad"}', values: 2x90}
      - {series: 'narthex_ingest_blocks_unshipped{job="narthex", instance="good"}', values: 1x10 0x79}
    alert_rule_test:
      - {alertname: NarthexBlocksNotUploaded, eval_time: 29m}
      - alertname: NarthexBlocksNotUploaded
        eval_time: 32m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad has blocks that are not in the bucket, runbook: "docs/runbook.md#narthexblocksnotuploaded"}
  - name: NarthexBlockCutFailing
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_cut_failures_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_ingest_cut_failures_total{job="narthex", instance="good"}', values: 3x90}
    alert_rule_test:
      - {alertname: NarthexBlockCutFailing, eval_time: 14m}
      - alertname: NarthexBlockCutFailing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad cannot write blocks, runbook: "docs/runbook.md#narthexblockcutfailing"}
  - name: NarthexBucketSyncFailing
    interval: 1m
    input_series:
      - {series: 'narthex_storage_gateway_sync_failures_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_storage_gateway_sync_failures_total{job="narthex", instance="good"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexBucketSyncFailing, eval_time: 14m}
      - alertname: NarthexBucketSyncFailing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad cannot list the bucket, runbook: "docs/runbook.md#narthexbucketsyncfailing"}
  - name: NarthexCompactionFailing
    interval: 1m
    input_series:
      - {series: 'narthex_compact_failures_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_compact_failures_total{job="narthex", instance="good"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexCompactionFailing, eval_time: 44m}
      - alertname: NarthexCompactionFailing
        eval_time: 47m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad keeps failing to compact the bucket, runbook: "docs/runbook.md#narthexcompactionfailing"}
  - name: NarthexCompactionBlocked
    interval: 1m
    input_series:
      - {series: 'narthex_compact_blocks_blocked{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_compact_blocks_blocked{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexCompactionBlocked, eval_time: 59m}
      - alertname: NarthexCompactionBlocked
        eval_time: 61m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad cannot merge, downsample or expire some blocks", runbook: "docs/runbook.md#narthexcompactionblocked"}
  - name: NarthexCompactedBlockLost
    interval: 1m
    input_series:
      - {series: 'narthex_compact_blocks_restored_total{job="narthex", instance="bad", reason="successor"}', values: 0x9 1x80}
      - {series: 'narthex_compact_blocks_restored_total{job="narthex", instance="good", reason="successor"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexCompactedBlockLost, eval_time: 8m}
      - alertname: NarthexCompactedBlockLost
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad found a compacted block missing or damaged", runbook: "docs/runbook.md#narthexcompactedblocklost"}
  - name: NarthexDeletionFailing
    interval: 1m
    input_series:
      - {series: 'narthex_deletions_failing{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_deletions_failing{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexDeletionFailing, eval_time: 9m}
      - alertname: NarthexDeletionFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: "bad cannot apply a deletion that it missed", runbook: "docs/runbook.md#narthexdeletionfailing"}
  - name: NarthexQueriesFailing
    interval: 1m
    input_series:
      - {series: 'narthex_querier_requests_total{job="narthex", instance="bad", code="503"}', values: 0+10x90}
      - {series: 'narthex_querier_requests_total{job="narthex", instance="bad", code="200"}', values: 0+90x90}
      - {series: 'narthex_querier_requests_total{job="narthex", instance="good", code="400"}', values: 0+10x90}
      - {series: 'narthex_querier_requests_total{job="narthex", instance="good", code="200"}', values: 0+90x90}
    alert_rule_test:
      - {alertname: NarthexQueriesFailing, eval_time: 9m}
      - alertname: NarthexQueriesFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad fails more than 5% of queries, runbook: "docs/runbook.md#narthexqueriesfailing"}
  - name: NarthexRulesFailing
    interval: 1m
    input_series:
      - {series: 'narthex_rule_evaluation_failures_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_rule_evaluation_failures_total{job="narthex", instance="good"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexRulesFailing, eval_time: 9m}
      - alertname: NarthexRulesFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad fails to evaluate rules, runbook: "docs/runbook.md#narthexrulesfailing"}
  - name: NarthexRulesDelayed
    interval: 1m
    input_series:
      - {series: 'narthex_rule_groups_waiting{job="narthex", instance="bad"}', values: 3x90}
      - {series: 'narthex_rule_groups_waiting{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexRulesDelayed, eval_time: 14m}
      - alertname: NarthexRulesDelayed
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad has rule groups that wait for an evaluation slot, runbook: "docs/runbook.md#narthexrulesdelayed"}
  - name: NarthexRuleGroupInvalid
    interval: 1m
    input_series:
      - {series: 'narthex_rule_groups_invalid{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_rule_groups_invalid{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexRuleGroupInvalid, eval_time: 4m}
      - alertname: NarthexRuleGroupInvalid
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad skips stored rule groups that are invalid, runbook: "docs/runbook.md#narthexrulegroupinvalid"}
  - name: NarthexTemplatesFailing
    interval: 1m
    input_series:
      - {series: 'narthex_rule_template_failures_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_rule_template_failures_total{job="narthex", instance="good"}', values: 5x90}
    alert_rule_test:
      - {alertname: NarthexTemplatesFailing, eval_time: 9m}
      - alertname: NarthexTemplatesFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad sends alerts with an error in place of a label or annotation, runbook: "docs/runbook.md#narthextemplatesfailing"}
  - name: NarthexRuleOutputNotSent
    interval: 1m
    input_series:
      - {series: 'narthex_rule_remote_write_errors_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_rule_remote_write_errors_total{job="narthex", instance="good"}', values: 5x90}
    alert_rule_test:
      - {alertname: NarthexRuleOutputNotSent, eval_time: 9m}
      - alertname: NarthexRuleOutputNotSent
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad cannot send the output of its rules, runbook: "docs/runbook.md#narthexruleoutputnotsent"}
  - name: NarthexRulerSilent
    interval: 1m
    input_series:
      - {series: 'narthex_rule_watchdog_last_firing_timestamp_seconds{job="bad", instance="a"}', values: 0+60x5 300x85}
      - {series: 'narthex_rule_watchdogs_loaded{job="bad", instance="a"}', values: 1x90}
      - {series: 'narthex_rule_watchdog_last_firing_timestamp_seconds{job="good", instance="a"}', values: 0x90}
      - {series: 'narthex_rule_watchdog_last_firing_timestamp_seconds{job="good", instance="b"}', values: 0+60x90}
      - {series: 'narthex_rule_watchdogs_loaded{job="good", instance="a"}', values: 1x90}
      - {series: 'narthex_rule_watchdog_last_firing_timestamp_seconds{job="unwatched", instance="a"}', values: 0x90}
      - {series: 'narthex_rule_watchdogs_loaded{job="unwatched", instance="a"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexRulerSilent, eval_time: 10m}
      - alertname: NarthexRulerSilent
        eval_time: 13m
        exp_alerts:
          - exp_labels: {job: bad, severity: critical}
            exp_annotations: {summary: No ruler of bad can evaluate rules on fresh data, runbook: "docs/runbook.md#narthexrulersilent"}
  - name: NarthexAlertsNotDelivered
    interval: 1m
    input_series:
      - {series: 'narthex_notifier_errors_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_notifier_errors_total{job="narthex", instance="good"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexAlertsNotDelivered, eval_time: 9m}
      - alertname: NarthexAlertsNotDelivered
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad cannot reach an Alertmanager, runbook: "docs/runbook.md#narthexalertsnotdelivered"}
  - name: NarthexReloadFailed
    interval: 1m
    input_series:
      - {series: 'narthex_rule_last_reload_successful{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'narthex_config_last_reload_successful{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_rule_last_reload_successful{job="narthex", instance="good"}', values: 1x90}
      - {series: 'narthex_config_last_reload_successful{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexReloadFailed, eval_time: 4m}
      - alertname: NarthexReloadFailed
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad runs on an outdated configuration, runbook: "docs/runbook.md#narthexreloadfailed"}
  - name: NarthexSidecarLostPrometheus
    interval: 1m
    input_series:
      - {series: 'narthex_sidecar_prometheus_up{job="narthex", instance="bad"}', values: 0x90}
      - {series: 'narthex_sidecar_prometheus_up{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexSidecarLostPrometheus, eval_time: 4m}
      - alertname: NarthexSidecarLostPrometheus
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad cannot use its Prometheus, runbook: "docs/runbook.md#narthexsidecarlostprometheus"}
