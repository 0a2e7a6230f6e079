# narthex tools rules test alerts.test.yml
# In each test, the alert must fire for the instance "bad", never for "good", and not before its `for` has passed.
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
  - name: NarthexDiskFilling
    interval: 1m
    input_series:
      - {series: 'narthex_disk_days_left{job="narthex", instance="bad"}', values: 3x90}
      - {series: 'narthex_disk_days_left{job="narthex", instance="good"}', values: 30x90}
      - {series: 'narthex_disk_free_bytes{job="narthex", instance="bad"}', values: 1000000000x90}
      - {series: 'narthex_disk_free_bytes{job="narthex", instance="good"}', values: 1000000000x90}
    alert_rule_test:
      - {alertname: NarthexDiskFilling, eval_time: 0m}
      - alertname: NarthexDiskFilling
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad has under 256 MiB or 7 days of disk space left, runbook: "docs/runbook.md#narthexdiskfilling"}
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
      - {series: 'narthex_writes_refused_total{job="narthex", instance="good", reason="rate_limit"}', values: 0+1x90}
      - {series: 'narthex_receiver_write_requests_total{job="narthex", instance="limited", code="204"}', values: 0+90x90}
      - {series: 'narthex_writes_refused_total{job="narthex", instance="limited", reason="rate_limit"}', values: 0+10x90}
    alert_rule_test:
      - {alertname: NarthexWritesFailing, eval_time: 9m}
      - alertname: NarthexWritesFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: bad fails more than 5% of writes, runbook: "docs/runbook.md#narthexwritesfailing"}
          - exp_labels: {job: narthex, instance: limited, severity: critical}
            exp_annotations: {summary: limited fails more than 5% of writes, runbook: "docs/runbook.md#narthexwritesfailing"}
  - name: NarthexWritesSlow
    interval: 1m
    input_series:
      - {series: 'narthex_receiver_write_request_seconds_bucket{job="narthex", instance="bad", le="2.5"}', values: 0+8x90}
      - {series: 'narthex_receiver_write_request_seconds_bucket{job="narthex", instance="good", le="2.5"}', values: 0+10x90}
      - {series: 'narthex_receiver_write_request_seconds_bucket{job="narthex", instance="bad", le="10.0"}', values: 0+10x90}
      - {series: 'narthex_receiver_write_request_seconds_bucket{job="narthex", instance="good", le="10.0"}', values: 0+10x90}
      - {series: 'narthex_receiver_write_request_seconds_bucket{job="narthex", instance="bad", le="+Inf"}', values: 0+10x90}
      - {series: 'narthex_receiver_write_request_seconds_bucket{job="narthex", instance="good", le="+Inf"}', values: 0+10x90}
    alert_rule_test:
      - {alertname: NarthexWritesSlow, eval_time: 9m}
      - alertname: NarthexWritesSlow
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad takes more than 2.5 s for 1% of writes", runbook: "docs/runbook.md#narthexwritesslow"}
  - name: NarthexSamplesRejected
    interval: 1m
    input_series:
      # "bad" has one loss after 20 minutes, "early" had one before its first scrape, and "good" missed some scrapes.
      - {series: 'narthex_receiver_samples_rejected_total{job="narthex", instance="bad", reason="too_old"}', values: 0x19 1x70}
      - {series: 'narthex_receiver_samples_rejected_total{job="narthex", instance="early", reason="too_old"}', values: 1x90}
      - {series: 'narthex_receiver_samples_rejected_total{job="narthex", instance="good", reason="too_old"}', values: 0x90}
      - {series: 'narthex_receiver_samples_rejected_total{job="narthex", instance="good", reason="out_of_order"}', values: 0 5x9 _x15 5x60}
    alert_rule_test:
      - alertname: NarthexSamplesRejected
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: narthex, instance: early, reason: too_old, severity: warning}
            exp_annotations: {summary: "early has rejected samples: too_old", runbook: "docs/runbook.md#narthexsamplesrejected"}
      - {alertname: NarthexSamplesRejected, eval_time: 19m}
      - alertname: NarthexSamplesRejected
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, reason: too_old, severity: warning}
            exp_annotations: {summary: "bad has rejected samples: too_old", runbook: "docs/runbook.md#narthexsamplesrejected"}
      - {alertname: NarthexSamplesRejected, eval_time: 27m}
  - name: NarthexWritesRefused
    interval: 1m
    input_series:
      # "bad" has one loss after 20 minutes, "early" had one before its first scrape, and "good" missed some scrapes.
      - {series: 'narthex_writes_refused_total{job="narthex", instance="bad", reason="unauthenticated"}', values: 0x19 1x70}
      - {series: 'narthex_writes_refused_total{job="narthex", instance="early", reason="unauthenticated"}', values: 1x90}
      - {series: 'narthex_writes_refused_total{job="narthex", instance="good", reason="unauthenticated"}', values: 0x90}
      - {series: 'narthex_writes_refused_total{job="narthex", instance="good", reason="forbidden"}', values: 0 5x9 _x15 5x60}
      - {series: 'narthex_writes_refused_total{job="narthex", instance="good", reason="rate_limit"}', values: 0+9x90}
    alert_rule_test:
      - alertname: NarthexWritesRefused
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: narthex, instance: early, reason: unauthenticated, severity: warning}
            exp_annotations: {summary: "early has refused write requests: unauthenticated", runbook: "docs/runbook.md#narthexwritesrefused"}
      - {alertname: NarthexWritesRefused, eval_time: 19m}
      - alertname: NarthexWritesRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, reason: unauthenticated, severity: warning}
            exp_annotations: {summary: "bad has refused write requests: unauthenticated", runbook: "docs/runbook.md#narthexwritesrefused"}
      - {alertname: NarthexWritesRefused, eval_time: 27m}
  - name: NarthexExemplarsDropped
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_exemplars_evicted_total{job="narthex", instance="bad"}', values: 0+9x90}
      - {series: 'narthex_ingest_exemplars_evicted_total{job="narthex", instance="good"}', values: 9x90}
    alert_rule_test:
      - alertname: NarthexExemplarsDropped
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: bad drops exemplars before they reach a block, runbook: "docs/runbook.md#narthexexemplarsdropped"}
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
  - name: NarthexMemoryPressure
    interval: 1m
    input_series:
      - {series: 'narthex_memory_used_bytes{job="narthex", instance="bad"}', values: 85x90}
      - {series: 'narthex_memory_used_bytes{job="narthex", instance="good"}', values: 75x90}
      - {series: 'narthex_memory_limit_bytes{job="narthex", instance="bad"}', values: 100x90}
      - {series: 'narthex_memory_limit_bytes{job="narthex", instance="good"}', values: 100x90}
    alert_rule_test:
      - {alertname: NarthexMemoryPressure, eval_time: 14m}
      - alertname: NarthexMemoryPressure
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad uses more than 80% of its memory limit", runbook: "docs/runbook.md#narthexmemorypressure"}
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
  - name: NarthexConsensusStopped
    interval: 1m
    input_series:
      - {series: 'narthex_cluster_stopped{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_cluster_stopped{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexConsensusStopped, eval_time: 4m}
      - alertname: NarthexConsensusStopped
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad cannot write its consensus state", runbook: "docs/runbook.md#narthexconsensusstopped"}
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
  - name: NarthexLocalBlocksQuarantined
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_blocks_quarantined{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_ingest_blocks_quarantined{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexLocalBlocksQuarantined, eval_time: 4m}
      - alertname: NarthexLocalBlocksQuarantined
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad has damaged blocks on its disk", runbook: "docs/runbook.md#narthexlocalblocksquarantined"}
  - name: NarthexLocalSamplesLost
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_open_losses{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_ingest_open_losses{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexLocalSamplesLost, eval_time: 0m}
      - alertname: NarthexLocalSamplesLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: "bad has lost samples to damage on its disk", runbook: "docs/runbook.md#narthexlocalsampleslost"}
  - name: NarthexPushgatewayOutOfSync
    interval: 1m
    input_series:
      - {series: 'narthex_pushgateway_out_of_sync{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_pushgateway_out_of_sync{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexPushgatewayOutOfSync, eval_time: 1m}
      - alertname: NarthexPushgatewayOutOfSync
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad cannot sync its Pushgateway groups", runbook: "docs/runbook.md#narthexpushgatewayoutofsync"}
  - name: NarthexPushgatewayWritesFailing
    interval: 1m
    input_series:
      - {series: 'narthex_pushgateway_write_failures_total{job="narthex", instance="bad"}', values: 0+4x90}
      - {series: 'narthex_pushgateway_write_failures_total{job="narthex", instance="good"}', values: 3x90}
    alert_rule_test:
      - {alertname: NarthexPushgatewayWritesFailing, eval_time: 9m}
      - alertname: NarthexPushgatewayWritesFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad keeps failing to write the samples of Pushgateway groups", runbook: "docs/runbook.md#narthexpushgatewaywritesfailing"}
  - name: NarthexPushgatewayFilesDamaged
    interval: 1m
    input_series:
      - {series: 'narthex_pushgateway_damaged_files{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_pushgateway_damaged_files{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexPushgatewayFilesDamaged, eval_time: 4m}
      - alertname: NarthexPushgatewayFilesDamaged
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad could not load some Pushgateway groups", runbook: "docs/runbook.md#narthexpushgatewayfilesdamaged"}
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
  - name: NarthexBucketFailing
    interval: 1m
    input_series:
      - {series: 'narthex_bucket_operation_failures_total{job="narthex", instance="bad"}', values: 0+10x90}
      - {series: 'narthex_bucket_operation_failures_total{job="narthex", instance="good"}', values: 0+1x90}
      - {series: 'narthex_bucket_operations_total{job="narthex", instance="bad"}', values: 0+100x90}
      - {series: 'narthex_bucket_operations_total{job="narthex", instance="good"}', values: 0+100x90}
    alert_rule_test:
      - {alertname: NarthexBucketFailing, eval_time: 14m}
      - alertname: NarthexBucketFailing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad fails more than 5% of bucket operations", runbook: "docs/runbook.md#narthexbucketfailing"}
  - name: NarthexBucketPermissionMissing
    interval: 1m
    input_series:
      - {series: 'narthex_bucket_permission_denied{job="narthex", instance="bad", permission="delete", prefix="narthex-writers", feature="detecting other rings"}', values: 1x150}
    alert_rule_test:
      - {alertname: NarthexBucketPermissionMissing, eval_time: 119m}
      - alertname: NarthexBucketPermissionMissing
        eval_time: 122m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning, permission: delete, prefix: narthex-writers, feature: detecting other rings}
            exp_annotations: {summary: "bad lacks the permission to delete narthex-writers* in the bucket, for detecting other rings", runbook: "docs/runbook.md#narthexbucketpermissionmissing"}
  - name: NarthexBucketSlow
    interval: 1m
    input_series:
      - {series: 'narthex_bucket_operation_duration_seconds_bucket{job="narthex", instance="bad", operation="get", le="2.0"}', values: 0+8x90}
      - {series: 'narthex_bucket_operation_duration_seconds_bucket{job="narthex", instance="good", operation="get", le="2.0"}', values: 0+10x90}
      - {series: 'narthex_bucket_operation_duration_seconds_bucket{job="narthex", instance="bad", operation="get", le="3.0"}', values: 0+10x90}
      - {series: 'narthex_bucket_operation_duration_seconds_bucket{job="narthex", instance="good", operation="get", le="3.0"}', values: 0+10x90}
      - {series: 'narthex_bucket_operation_duration_seconds_bucket{job="narthex", instance="bad", operation="get", le="+Inf"}', values: 0+10x90}
      - {series: 'narthex_bucket_operation_duration_seconds_bucket{job="narthex", instance="good", operation="get", le="+Inf"}', values: 0+10x90}
    alert_rule_test:
      - {alertname: NarthexBucketSlow, eval_time: 14m}
      - alertname: NarthexBucketSlow
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad waits more than 2 s for 10% of bucket reads", runbook: "docs/runbook.md#narthexbucketslow"}
  - name: NarthexBlocksUnreadable
    interval: 1m
    input_series:
      - {series: 'narthex_storage_gateway_blocks_aside{job="narthex", instance="bad", reason="index"}', values: 1x90}
      - {series: 'narthex_storage_gateway_blocks_aside{job="narthex", instance="good", reason="index"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexBlocksUnreadable, eval_time: 14m}
      - alertname: NarthexBlocksUnreadable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad cannot read some blocks in the bucket", runbook: "docs/runbook.md#narthexblocksunreadable"}
  - name: NarthexHeaderCacheOverflowing
    interval: 1m
    input_series:
      - {series: 'narthex_storage_gateway_header_overflows_total{job="narthex", instance="bad", reason="limit"}', values: 0+1x90}
      - {series: 'narthex_storage_gateway_header_overflows_total{job="narthex", instance="good", reason="limit"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexHeaderCacheOverflowing, eval_time: 44m}
      - alertname: NarthexHeaderCacheOverflowing
        eval_time: 47m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, reason: limit, severity: warning}
            exp_annotations: {summary: "bad cannot cache index headers (reason: limit)", runbook: "docs/runbook.md#narthexheadercacheoverflowing"}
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
  - name: NarthexCompactorStalled
    interval: 1m
    input_series:
      - {series: 'narthex_compact_last_progress_timestamp_seconds{job="narthex", instance="bad"}', values: 0x400}
      - {series: 'narthex_compact_last_progress_timestamp_seconds{job="narthex", instance="good"}', values: 0+60x400}
    alert_rule_test:
      - {alertname: NarthexCompactorStalled, eval_time: 374m}
      - alertname: NarthexCompactorStalled
        eval_time: 377m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad has finished no compaction job or pass for 6 hours", runbook: "docs/runbook.md#narthexcompactorstalled"}
  - name: NarthexNoCompactor
    interval: 1m
    input_series:
      - {series: 'narthex_storage_gateway_blocks{job="narthex", instance="store"}', values: 9x200}
      - {series: 'narthex_compact_standing_down{job="narthex", instance="stopped"}', values: 0x29 stale}
      - {series: 'narthex_compact_standing_down{job="narthex", instance="ruler"}', values: 0x200}
      - {series: 'narthex_bucket_embedded{job="narthex", instance="ruler"}', values: 1x200}
    alert_rule_test:
      - {alertname: NarthexNoCompactor, eval_time: 149m}
      - alertname: NarthexNoCompactor
        eval_time: 151m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "No compactor works on the bucket", runbook: "docs/runbook.md#narthexnocompactor"}
  - name: NarthexRetentionNotApplied
    interval: 1m
    input_series:
      - {series: 'narthex_retention_unapplied{job="narthex", instance="bad"}', values: 1x150}
      - {series: 'narthex_retention_unapplied{job="narthex", instance="good"}', values: 0x150}
    alert_rule_test:
      - {alertname: NarthexRetentionNotApplied, eval_time: 119m}
      - alertname: NarthexRetentionNotApplied
        eval_time: 122m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad has a retention that no compactor applies", runbook: "docs/runbook.md#narthexretentionnotapplied"}
  - name: NarthexRingKeepsOneCopy
    interval: 1m
    input_series:
      - {series: 'narthex_ring_single_copy_by_default{job="bad", instance="a"}', values: 1x90}
      - {series: 'narthex_ring_single_copy_by_default{job="bad", instance="b"}', values: 1x90}
      - {series: 'narthex_ring_single_copy_by_default{job="good", instance="c"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexRingKeepsOneCopy, eval_time: 59m}
      - alertname: NarthexRingKeepsOneCopy
        eval_time: 62m
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations: {summary: "The ring has three or more members, but keeps only one copy of each series", runbook: "docs/runbook.md#narthexringkeepsonecopy"}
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
  - name: NarthexBlocksQuarantined
    interval: 1m
    input_series:
      - {series: 'narthex_compact_blocks_quarantined{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_compact_blocks_quarantined{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexBlocksQuarantined, eval_time: 4m}
      - alertname: NarthexBlocksQuarantined
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad has quarantined damaged blocks", runbook: "docs/runbook.md#narthexblocksquarantined"}
  - name: NarthexBlockHealed
    interval: 1m
    input_series:
      - {series: 'narthex_compact_blocks_healed_total{job="narthex", instance="bad"}', values: 0x9 1x80}
      - {series: 'narthex_compact_blocks_healed_total{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexBlockHealed, eval_time: 8m}
      - alertname: NarthexBlockHealed
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad found a damaged block and healed it", runbook: "docs/runbook.md#narthexblockhealed"}
  - name: NarthexStoredSamplesLost
    interval: 1m
    input_series:
      - {series: 'narthex_compact_blocks_with_lost_samples{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_compact_blocks_with_lost_samples{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexStoredSamplesLost, eval_time: 4m}
      - alertname: NarthexStoredSamplesLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad has blocks that lost samples in a repair", runbook: "docs/runbook.md#narthexstoredsampleslost"}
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
  - name: NarthexQueriesSlow
    interval: 1m
    input_series:
      - {series: 'narthex_querier_request_duration_seconds_bucket{job="narthex", instance="bad", handler="/api/v1/query_range", le="10.0"}', values: 0+8x90}
      - {series: 'narthex_querier_request_duration_seconds_bucket{job="narthex", instance="good", handler="/api/v1/query_range", le="10.0"}', values: 0+10x90}
      - {series: 'narthex_querier_request_duration_seconds_bucket{job="narthex", instance="bad", handler="/api/v1/query_range", le="30.0"}', values: 0+10x90}
      - {series: 'narthex_querier_request_duration_seconds_bucket{job="narthex", instance="good", handler="/api/v1/query_range", le="30.0"}', values: 0+10x90}
      - {series: 'narthex_querier_request_duration_seconds_bucket{job="narthex", instance="bad", handler="/api/v1/query_range", le="+Inf"}', values: 0+10x90}
      - {series: 'narthex_querier_request_duration_seconds_bucket{job="narthex", instance="good", handler="/api/v1/query_range", le="+Inf"}', values: 0+10x90}
    alert_rule_test:
      - {alertname: NarthexQueriesSlow, eval_time: 14m}
      - alertname: NarthexQueriesSlow
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad takes more than 10 s for 10% of queries", runbook: "docs/runbook.md#narthexqueriesslow"}
  - name: NarthexEndpointDown
    interval: 1m
    input_series:
      - {series: 'narthex_querier_endpoint_up{job="narthex", instance="bad", endpoint="a:1"}', values: 0x90}
      - {series: 'narthex_querier_endpoint_up{job="narthex", instance="good", endpoint="a:1"}', values: 0x90}
      - {series: 'narthex_receiver_peer_up{job="narthex", instance="good", peer="a:1"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexEndpointDown, eval_time: 4m}
      - alertname: NarthexEndpointDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, endpoint: "a:1", severity: warning}
            exp_annotations: {summary: "bad cannot read from the endpoint a:1", runbook: "docs/runbook.md#narthexendpointdown"}
  - name: NarthexDnsFailing
    interval: 1m
    input_series:
      - {series: 'narthex_dns_lookups_total{job="narthex", instance="bad", target="endpoints", result="empty"}', values: 0+2x90}
      - {series: 'narthex_dns_lookups_total{job="narthex", instance="good", target="endpoints", result="empty"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexDnsFailing, eval_time: 14m}
      - alertname: NarthexDnsFailing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, target: endpoints, severity: warning}
            exp_annotations: {summary: "bad cannot resolve a DNS name of its endpoints", runbook: "docs/runbook.md#narthexdnsfailing"}
  - name: NarthexStoreApiFailing
    interval: 1m
    input_series:
      - {series: 'narthex_grpc_requests_total{job="narthex", instance="bad", method="Series", code="Unavailable"}', values: 0+10x90}
      - {series: 'narthex_grpc_requests_total{job="narthex", instance="good", method="Series", code="Unavailable"}', values: 0+1x90}
      - {series: 'narthex_grpc_requests_total{job="narthex", instance="bad", method="Series", code="OK"}', values: 0+90x90}
      - {series: 'narthex_grpc_requests_total{job="narthex", instance="good", method="Series", code="OK"}', values: 0+99x90}
    alert_rule_test:
      - {alertname: NarthexStoreApiFailing, eval_time: 9m}
      - alertname: NarthexStoreApiFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad fails more than 5% of StoreAPI reads", runbook: "docs/runbook.md#narthexstoreapifailing"}
  - name: NarthexStoreApiSlow
    interval: 1m
    input_series:
      - {series: 'narthex_grpc_request_duration_seconds_bucket{job="narthex", instance="bad", method="Series", le="5.0"}', values: 0+8x90}
      - {series: 'narthex_grpc_request_duration_seconds_bucket{job="narthex", instance="good", method="Series", le="5.0"}', values: 0+10x90}
      - {series: 'narthex_grpc_request_duration_seconds_bucket{job="narthex", instance="bad", method="Series", le="10.0"}', values: 0+10x90}
      - {series: 'narthex_grpc_request_duration_seconds_bucket{job="narthex", instance="good", method="Series", le="10.0"}', values: 0+10x90}
      - {series: 'narthex_grpc_request_duration_seconds_bucket{job="narthex", instance="bad", method="Series", le="+Inf"}', values: 0+10x90}
      - {series: 'narthex_grpc_request_duration_seconds_bucket{job="narthex", instance="good", method="Series", le="+Inf"}', values: 0+10x90}
    alert_rule_test:
      - {alertname: NarthexStoreApiSlow, eval_time: 14m}
      - alertname: NarthexStoreApiSlow
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad takes more than 5 s to begin 10% of StoreAPI responses", runbook: "docs/runbook.md#narthexstoreapislow"}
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
  - name: NarthexRuleEvaluationsMissed
    interval: 1m
    input_series:
      - {series: 'narthex_rule_group_iterations_missed_total{job="narthex", instance="bad"}', values: 0+1x90}
      - {series: 'narthex_rule_group_iterations_missed_total{job="narthex", instance="good"}', values: 0 1x89}
    alert_rule_test:
      - {alertname: NarthexRuleEvaluationsMissed, eval_time: 14m}
      - alertname: NarthexRuleEvaluationsMissed
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad keeps missing rule evaluations", runbook: "docs/runbook.md#narthexruleevaluationsmissed"}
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
  - name: NarthexRulesNotLoaded
    interval: 1m
    input_series:
      - {series: 'narthex_rule_files_incomplete{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_rule_files_incomplete{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexRulesNotLoaded, eval_time: 4m}
      - alertname: NarthexRulesNotLoaded
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: "bad does not run all rules of an invalid file", runbook: "docs/runbook.md#narthexrulesnotloaded"}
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
  - name: NarthexAlertsDropped
    interval: 1m
    input_series:
      - {series: 'narthex_notifier_alerts_dropped_total{job="narthex", instance="bad"}', values: 0x9 1x80}
      - {series: 'narthex_notifier_alerts_dropped_total{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexAlertsDropped, eval_time: 8m}
      - alertname: NarthexAlertsDropped
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: critical}
            exp_annotations: {summary: "bad has dropped alerts", runbook: "docs/runbook.md#narthexalertsdropped"}
  - name: NarthexSettingsDiffer
    interval: 1m
    input_series:
      - {series: 'narthex_settings_differing{job="narthex", instance="bad", setting="retention", own="1d", peer="other", theirs="2d"}', values: 1x90}
      - {series: 'narthex_settings_differing{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexSettingsDiffer, eval_time: 29m}
      - alertname: NarthexSettingsDiffer
        eval_time: 32m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning, setting: retention, own: 1d, peer: other, theirs: 2d}
            exp_annotations: {summary: "bad has 1d for --retention, but other has 2d", runbook: "docs/runbook.md#narthexsettingsdiffer"}
  - name: NarthexGrpcUnprotected
    interval: 1m
    input_series:
      - {series: 'narthex_grpc_unprotected{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_grpc_unprotected{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexGrpcUnprotected, eval_time: 9m}
      - alertname: NarthexGrpcUnprotected
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad needs credentials for HTTP, but its gRPC port is open to the network", runbook: "docs/runbook.md#narthexgrpcunprotected"}
  - name: NarthexCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'narthex_tls_certificate_expiry_timestamp_seconds{job="narthex", instance="bad", source="ca.pem", subject="CN=ca"}', values: 86400x90}
      - {series: 'narthex_tls_certificate_expiry_timestamp_seconds{job="narthex", instance="good", source="ca.pem", subject="CN=ca"}', values: 2500000x90}
    alert_rule_test:
      - {alertname: NarthexCertificateExpiring, eval_time: 14m}
      - alertname: NarthexCertificateExpiring
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, source: ca.pem, subject: CN=ca, severity: warning}
            exp_annotations: {summary: "bad has a certificate that expires within 14 days, or has expired: CN=ca from ca.pem", runbook: "docs/runbook.md#narthexcertificateexpiring"}
  - name: NarthexTlsHandshakesFailing
    interval: 1m
    input_series:
      - {series: 'narthex_tls_handshake_failures_total{job="narthex", instance="bad", reason="plain_text"}', values: 0+12x90}
      - {series: 'narthex_tls_handshake_failures_total{job="narthex", instance="good", reason="plain_text"}', values: 0 1x90}
      - {series: 'narthex_tls_handshake_failures_total{job="narthex", instance="good", reason="other"}', values: 0+12x90}
    alert_rule_test:
      - {alertname: NarthexTlsHandshakesFailing, eval_time: 9m}
      - alertname: NarthexTlsHandshakesFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, reason: plain_text, severity: warning}
            exp_annotations: {summary: "bad fails TLS handshakes: plain_text", runbook: "docs/runbook.md#narthextlshandshakesfailing"}
  - name: NarthexBackupOverdue
    interval: 1m
    input_series:
      - {series: 'narthex_backup_due_timestamp_seconds{job="narthex", instance="bad"}', values: 600x90}
      - {series: 'narthex_backup_due_timestamp_seconds{job="other", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexBackupOverdue, eval_time: 14m}
      - alertname: NarthexBackupOverdue
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: narthex, severity: warning}
            exp_annotations: {summary: "The last complete backup is too old", runbook: "docs/runbook.md#narthexbackupoverdue"}
  - name: NarthexClockWrong
    interval: 1m
    input_series:
      - {series: 'narthex_ring_clock_offset_seconds{job="narthex", instance="bad"}', values: -60x90}
      - {series: 'narthex_ring_clock_offset_seconds{job="narthex", instance="good"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexClockWrong, eval_time: 4m}
      - alertname: NarthexClockWrong
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad has a clock that is more than 5 s off that of the other members", runbook: "docs/runbook.md#narthexclockwrong"}
  - name: NarthexReplicaLabelConflict
    interval: 1m
    input_series:
      - {series: 'narthex_ingest_replica_label_conflict{job="narthex", instance="bad", tenant="acme", metric="lag", label="replica"}', values: 1x90}
    alert_rule_test:
      - {alertname: NarthexReplicaLabelConflict, eval_time: 4m}
      - alertname: NarthexReplicaLabelConflict
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: narthex, tenant: acme, metric: lag, label: replica, severity: warning}
            exp_annotations: {summary: "Queries merge distinct series of lag in tenant acme, because replica is a replica label", runbook: "docs/runbook.md#narthexreplicalabelconflict"}
  - name: NarthexMimirBlocksNotServed
    interval: 1m
    input_series:
      - {series: 'narthex_bucket_mimir_layout{job="narthex", instance="bad"}', values: 1x90}
      - {series: 'narthex_bucket_mimir_layout{job="narthex", instance="good"}', values: 0x90}
    alert_rule_test:
      - {alertname: NarthexMimirBlocksNotServed, eval_time: 9m}
      - alertname: NarthexMimirBlocksNotServed
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: narthex, instance: bad, severity: warning}
            exp_annotations: {summary: "bad finds blocks of Mimir or Cortex in its bucket, and does not serve them", runbook: "docs/runbook.md#narthexmimirblocksnotserved"}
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
