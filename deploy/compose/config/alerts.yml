# Alerts on Narthex itself. docs/runbook.md has an entry for each; alerts.test.yml tests them.
groups:
  - name: narthex
    rules:
      - alert: NarthexDown
        expr: up{job="narthex"} == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot be scraped", runbook: "docs/runbook.md#narthexdown"}
      - alert: NarthexWalUnwritable
        expr: narthex_ingest_wal_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot write its WAL and refuses writes", runbook: "docs/runbook.md#narthexwalunwritable"}
      - alert: NarthexDiskHanging
        expr: narthex_ring_disk_hanging == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} waits for its disk and takes no writes", runbook: "docs/runbook.md#narthexdiskhanging"}
      - alert: NarthexWritesFailing
        expr: >-
          sum by (job, instance) (rate(narthex_receiver_write_requests_total{code=~"5.."}[5m]))
          / sum by (job, instance) (rate(narthex_receiver_write_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} fails more than 5% of writes", runbook: "docs/runbook.md#narthexwritesfailing"}
      - alert: NarthexSamplesRejected
        expr: sum by (job, instance) (increase(narthex_receiver_samples_rejected_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} keeps rejecting samples", runbook: "docs/runbook.md#narthexsamplesrejected"}
      - alert: NarthexSeriesExplosion
        expr: max by (job, tenant, metric, label) (narthex_ingest_series_explosion_refusals) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "New series of {{ $labels.metric }} in tenant {{ $labels.tenant }} are refused because of the label {{ $labels.label }}", runbook: "docs/runbook.md#narthexseriesexplosion"}
      - alert: NarthexMemoryExhausted
        expr: sum by (job, instance, demand) (increase(narthex_memory_refusals_total{demand=~"new_series|small_read|write"}[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} keeps refusing work for lack of memory", runbook: "docs/runbook.md#narthexmemoryexhausted"}
      - alert: NarthexNoWriteQuorum
        expr: narthex_ring_write_quorum_reachable == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot reach a write quorum", runbook: "docs/runbook.md#narthexnowritequorum"}
      - alert: NarthexPeerUnreachable
        expr: min by (job, instance) (narthex_receiver_peer_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot replicate to a ring member", runbook: "docs/runbook.md#narthexpeerunreachable"}
      - alert: NarthexWrongNodeAtAddress
        expr: sum by (job, instance) (increase(narthex_ring_identity_mismatches_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} finds another process at the address of a ring member", runbook: "docs/runbook.md#narthexwrongnodeataddress"}
      - alert: NarthexDuplicateMember
        expr: narthex_ring_duplicate_member == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} runs on a copy of a data directory and serves nothing", runbook: "docs/runbook.md#narthexduplicatemember"}
      - alert: NarthexBucketNotShared
        expr: narthex_ring_members_with_other_bucket > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has another bucket than other members", runbook: "docs/runbook.md#narthexbucketnotshared"}
      - alert: NarthexForeignWriter
        expr: narthex_ring_foreign_writers > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} shares its bucket and labels with another ring", runbook: "docs/runbook.md#narthexforeignwriter"}
      - alert: NarthexUnderReplicated
        expr: narthex_ring_under_replicated == 1
        for: 45m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} knows of samples with too few copies", runbook: "docs/runbook.md#narthexunderreplicated"}
      - alert: NarthexRingHasNoLeader
        expr: narthex_cluster_has_leader == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} knows no consensus leader", runbook: "docs/runbook.md#narthexringhasnoleader"}
      - alert: NarthexBlocksNotUploaded
        expr: narthex_ingest_blocks_unshipped > 0 or narthex_sidecar_blocks_pending > 0
        for: 30m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has blocks that are not in the bucket", runbook: "docs/runbook.md#narthexblocksnotuploaded"}
      - alert: NarthexBlockCutFailing
        expr: sum by (job, instance) (increase(narthex_ingest_cut_failures_total[30m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot write blocks", runbook: "docs/runbook.md#narthexblockcutfailing"}
      - alert: NarthexBucketSyncFailing
        expr: sum by (job, instance) (increase(narthex_storage_gateway_sync_failures_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot list the bucket", runbook: "docs/runbook.md#narthexbucketsyncfailing"}
      - alert: NarthexCompactionFailing
        expr: sum by (job, instance) (increase(narthex_compact_failures_total[30m])) > 0
        for: 45m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} keeps failing to compact the bucket", runbook: "docs/runbook.md#narthexcompactionfailing"}
      - alert: NarthexCompactionBlocked
        expr: narthex_compact_blocks_blocked > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot merge, downsample or expire some blocks", runbook: "docs/runbook.md#narthexcompactionblocked"}
      - alert: NarthexCompactedBlockLost
        expr: sum by (job, instance) (increase(narthex_compact_blocks_restored_total{reason="successor"}[1h])) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} found a compacted block missing or damaged", runbook: "docs/runbook.md#narthexcompactedblocklost"}
      - alert: NarthexDeletionFailing
        expr: narthex_deletions_failing > 0
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot apply a deletion that it missed", runbook: "docs/runbook.md#narthexdeletionfailing"}
      - alert: NarthexQueriesFailing
        expr: >-
          sum by (job, instance) (rate(narthex_querier_requests_total{code=~"5.."}[5m]))
          / sum by (job, instance) (rate(narthex_querier_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} fails more than 5% of queries", runbook: "docs/runbook.md#narthexqueriesfailing"}
      - alert: NarthexRulesFailing
        expr: sum by (job, instance) (increase(narthex_rule_evaluation_failures_total[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} fails to evaluate rules", runbook: "docs/runbook.md#narthexrulesfailing"}
      - alert: NarthexRulesDelayed
        expr: narthex_rule_groups_waiting > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has rule groups that wait for an evaluation slot", runbook: "docs/runbook.md#narthexrulesdelayed"}
      - alert: NarthexRuleGroupInvalid
        expr: narthex_rule_groups_invalid > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} skips stored rule groups that are invalid", runbook: "docs/runbook.md#narthexrulegroupinvalid"}
      - alert: NarthexTemplatesFailing
        expr: sum by (job, instance) (increase(narthex_rule_template_failures_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} sends alerts with an error in place of a label or annotation", runbook: "docs/runbook.md#narthextemplatesfailing"}
      - alert: NarthexRuleOutputNotSent
        expr: sum by (job, instance) (increase(narthex_rule_remote_write_errors_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot send the output of its rules", runbook: "docs/runbook.md#narthexruleoutputnotsent"}
      - alert: NarthexRulerSilent
        expr: >-
          time() - max by (job) (narthex_rule_watchdog_last_firing_timestamp_seconds) > 180
          and max by (job) (narthex_rule_watchdogs_loaded) > 0
        for: 3m
        labels: {severity: critical}
        annotations: {summary: "No ruler of {{ $labels.job }} can evaluate rules on fresh data", runbook: "docs/runbook.md#narthexrulersilent"}
      - alert: NarthexAlertsNotDelivered
        expr: sum by (job, instance) (increase(narthex_notifier_errors_total[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot reach an Alertmanager", runbook: "docs/runbook.md#narthexalertsnotdelivered"}
      - alert: NarthexReloadFailed
        expr: min by (job, instance) ({__name__=~"narthex_(config|rule|sidecar)_last_reload_successful"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} runs on an outdated configuration", runbook: "docs/runbook.md#narthexreloadfailed"}
      - alert: NarthexSidecarLostPrometheus
        expr: narthex_sidecar_prometheus_up == 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot use its Prometheus", runbook: "docs/runbook.md#narthexsidecarlostprometheus"}
