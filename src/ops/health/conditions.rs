//! The list of health conditions. After a change, run `make docs`, and add a test to `alerts.test.yml` and a fault to
//! `make alerts`.

use super::condition::{
    Condition,
    Overview::{AtOnce, By, Cluster, Lasting, Never},
    Severity::{Critical, Warning},
};

pub(crate) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "NarthexDown",
        expr: "up{job=\"narthex\"} == 0\n\
            or (up == 0 and on (job, instance) last_over_time(narthex_build_info[1d]))",
        hold: "2m",
        severity: Critical,
        overview: Never,
        summary: "{{ $labels.instance }} cannot be scraped",
        runbook: "The process is stopped or unreachable. Read its log and restart it on the same data directory.\n\
            Senders retry meanwhile; a ring with three copies tolerates one missing node. Under another job name\n\
            than `narthex`, a target counts for a day after its last successful scrape.",
    },
    Condition {
        name: "NarthexDiskFilling",
        expr: "narthex_disk_days_left < 7 or narthex_disk_free_bytes < 256 * 1024 ^ 2",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has under 256 MiB or 7 days of disk space left",
        runbook: "The node refuses writes once its disk is full. Grow the volume or, with the embedded bucket, set a\n\
            [retention](operate/retention.md#recover-from-a-full-disk). With another bucket, check that uploads succeed.",
    },
    Condition {
        name: "NarthexWalUnwritable",
        expr: "narthex_ingest_wal_healthy == 0",
        hold: "1m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot write its WAL and refuses writes",
        runbook: "The disk is full or failing, and the node answers writes with 503. Free space or grow the volume,\n\
            but do not delete WAL files. For a broken disk, see [Replace a disk](operate/scale.md#replace-a-disk).",
    },
    Condition {
        name: "NarthexDiskHanging",
        expr: "narthex_ring_disk_hanging == 1",
        hold: "1m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} waits for its disk and takes no writes",
        runbook: "A write of the WAL has not returned for 5 s or more. The other members stand in, and this one\n\
            recovers when its disk does. Check the volume and the kernel log, or [replace the\n\
            disk](operate/scale.md#replace-a-disk).",
    },
    Condition {
        name: "NarthexWritesFailing",
        expr: "sum by (job, instance) (rate(narthex_receiver_write_requests_total{code=~\"5..\"}[5m]))\n\
            / sum by (job, instance) (rate(narthex_receiver_write_requests_total[5m])) > 0.05\n\
            or sum by (job, instance) (rate(narthex_grpc_requests_total{method=\"RemoteWrite\", \
            code=~\"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded\"}[5m]))\n\
            / sum by (job, instance) (rate(narthex_grpc_requests_total{method=\"RemoteWrite\"}[5m])) > 0.05\n\
            or sum by (job, instance) (rate(narthex_capnproto_requests_total{result=\"unavailable\"}[5m]))\n\
            / sum by (job, instance) (rate(narthex_capnproto_requests_total[5m])) > 0.05\n\
            or sum by (job, instance) (rate(narthex_writes_refused_total{reason=\"rate_limit\"}[5m]))\n\
            / sum by (job, instance) (rate(narthex_receiver_write_requests_total[5m])) > 0.05",
        hold: "10m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} fails more than 5% of writes",
        runbook: "The sender's log has the response body, which names the cause: no quorum, overload, a full disk or a\n\
            [rate limit](reference/tenants.md#limits). Prometheus retries for about two hours and then loses samples.",
    },
    Condition {
        name: "NarthexWritesSlow",
        expr: "histogram_quantile(0.99, sum by (job, instance, le)\n\
            (rate(narthex_receiver_write_request_seconds_bucket[5m]))) > 2.5",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} takes more than 2.5 s for 1% of writes",
        runbook: "Senders fall behind. If `narthex_ingest_wal_step_seconds` is high, the disk is slow. Otherwise check\n\
            the CPU of this node, and the other members and the network to them.",
    },
    // The next two fire at once, since a single loss is permanent. The second half of each expression finds losses
    // from before the first scrape, which `increase` cannot see.
    Condition {
        name: "NarthexSamplesRejected",
        expr: "sum by (job, instance, reason) (increase(narthex_receiver_samples_rejected_total[5m]) > 0\n\
            or (narthex_receiver_samples_rejected_total > 0\n\
            unless last_over_time(narthex_receiver_samples_rejected_total[1h] offset 5m)))",
        hold: "",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has rejected samples: {{ $labels.reason }}",
        runbook: "These samples are lost, because senders do not retry them. The Senders page and the log name the\n\
            sender, an example and the fix. The reasons are listed under [Writes](operate/troubleshooting.md#writes).",
    },
    Condition {
        name: "NarthexWritesRefused",
        expr: "sum by (job, instance, reason) \
            (increase(narthex_writes_refused_total{reason!=\"rate_limit\"}[5m]) > 0\n\
            or (narthex_writes_refused_total{reason!=\"rate_limit\"} > 0\n\
            unless last_over_time(narthex_writes_refused_total[1h] offset 5m)))",
        hold: "",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has refused write requests: {{ $labels.reason }}",
        runbook: "The samples of these requests are lost, because senders do not retry them. The log and the Senders\n\
            page of all tenants name the sender and the fix. Correct its credentials (`unauthenticated`), its role\n\
            or tenant (`forbidden`), its URL (`wrong_url`), or its format or batch size (`request_refused`).\n\
            \n\
            Anyone who can reach the listener can cause `unauthenticated` and `wrong_url` by posting to a write\n\
            path. If the sender is not yours, restrict access to the port. See [Lost\n\
            writes](reference/remote-write.md#lost-writes).",
    },
    Condition {
        name: "NarthexExemplarsDropped",
        expr: "sum by (job, instance) (increase(narthex_ingest_exemplars_evicted_total[5m])) > 0",
        hold: "",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} drops exemplars before they reach a block",
        runbook: "A tenant sends more exemplars in three hours than the head may hold, and the oldest are lost. The log\n\
            names the tenant. Raise its [`exemplars_max`](reference/tenants.md#limits) or the memory \
            limit, or send fewer.",
    },
    Condition {
        name: "NarthexSeriesExplosion",
        expr: "max by (job, tenant, metric, label) (narthex_ingest_series_explosion_refusals) > 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "New series of {{ $labels.metric }} in tenant {{ $labels.tenant }} are refused because of the label \
            {{ $labels.label }}",
        runbook: "A label has a new value in almost every series, such as a user or request id, and the tenant or the\n\
            node is at its limit. In the job that has the most, new series of that metric are \
            [refused](reference/tenants.md#series-explosions); other\n\
            jobs, other metrics and established series go on. `/api/v1/senders` shows who sends it. Remove the label at the\n\
            source, or drop the metric by [relabelling](use/cost.md#drop-a-metric). If the growth is intended,\n\
            raise the limit.",
    },
    Condition {
        name: "NarthexMemoryExhausted",
        expr: "sum by (job, instance, demand) \
            (increase(narthex_memory_refusals_total{demand=~\"new_series|small_read|write\"}[5m])) > 0",
        hold: "10m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} keeps refusing work for lack of memory",
        runbook: "The process refuses ordinary work: new series, small reads such as rules, or writes, as the label\n\
            `demand` says. `narthex_memory_charged_bytes` shows what holds the memory. Raise the [memory\n\
            limit](deploy/sizing.md), add nodes, or [limit](reference/tenants.md#limits) the largest tenant.",
    },
    Condition {
        name: "NarthexMemoryPressure",
        expr: "narthex_memory_used_bytes / narthex_memory_limit_bytes > 0.8",
        hold: "15m",
        severity: Warning,
        overview: Lasting,
        summary: "{{ $labels.instance }} uses more than 80% of its memory limit",
        runbook: "Large queries are refused first, and new series from 84%. `narthex_memory_charged_bytes` shows what\n\
            holds the memory. Raise the [memory limit](deploy/sizing.md) or add nodes.",
    },
    Condition {
        name: "NarthexNoWriteQuorum",
        expr: "narthex_ring_write_quorum_reachable == 0",
        hold: "2m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot reach a write quorum",
        runbook: "The node is [not ready](reference/ring.md#readiness) and refuses writes. If the alert \
            fires for one node or\n\
            zone, check its network. If it fires for all, start the missing members; senders retry meanwhile.",
    },
    Condition {
        name: "NarthexPeerUnreachable",
        expr: "min by (job, instance) (narthex_receiver_peer_up) == 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot replicate to a ring member",
        runbook: "New samples may have fewer copies, and one more failure can stop writes. `narthex tools ring show`\n\
            lists the members. Restart the missing one, or check the network and certificates between the two.",
    },
    Condition {
        name: "NarthexWrongNodeAtAddress",
        expr: "sum by (job, instance) (increase(narthex_ring_identity_mismatches_total[5m])) > 0",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} finds another process at the address of a ring member",
        runbook: "That member counts as down. `/api/v1/stores` shows what responds in its place. Start the member on\n\
            its data directory, at [any address](reference/ring.md#change-addresses), or remove it if its disk is lost.",
    },
    Condition {
        name: "NarthexDuplicateMember",
        expr: "narthex_ring_duplicate_member == 1",
        hold: "1m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} runs on a copy of a data directory and serves nothing",
        runbook: "The process was [refused](reference/ring.md#copied-data-directories). Its log says \
            whether it still has\n\
            samples to upload. Stop it afterwards, and start new nodes on empty directories.",
    },
    Condition {
        name: "NarthexBucketNotShared",
        expr: "narthex_ring_members_with_other_bucket > 0",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has another bucket than other members",
        runbook: "Repair and draining need [one bucket](reference/ring.md#bucket-checks). `narthex tools \
            ring show` names the\n\
            members. Give all the same `--objstore.config`, and copy the blocks of the other buckets there.",
    },
    Condition {
        name: "NarthexForeignWriter",
        expr: "narthex_ring_foreign_writers > 0",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} shares its bucket and labels with another ring",
        runbook: "Series of the two rings are merged in the bucket. Give each ring its own external labels, bucket or\n\
            prefix.",
    },
    Condition {
        name: "NarthexUnderReplicated",
        expr: "narthex_ring_under_replicated == 1",
        hold: "45m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} knows of samples with too few copies",
        runbook: "A member is down, missed writes or lost its disk, and the \
            [repair](reference/consistency.md#repair) has not finished. Remove no\n\
            member and replace no disk. While all members are ready, you may restart one at a time.\n\
            `narthex tools ring show` names the members that have not uploaded: start\n\
            them, or fix their access to the bucket. `narthex tools ring wait` then repairs at once.",
    },
    Condition {
        name: "NarthexRingHasNoLeader",
        expr: "narthex_cluster_has_leader == 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} knows no consensus leader",
        runbook: "The ring cannot be changed until a majority of its voters is back. Restart them, or free space if\n\
            their disks are full; consensus then resumes by itself. If their disks are gone,\n\
            [recover](operate/disaster-recovery.md#recover-from-a-lost-quorum).",
    },
    Condition {
        name: "NarthexConsensusStopped",
        expr: "narthex_cluster_stopped == 1",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot write its consensus state",
        runbook: "This member does not vote and does not learn of changes to the ring. Free space on its data disk; it\n\
            then resumes by itself. For a broken disk, see [Replace a disk](operate/scale.md#replace-a-disk).",
    },
    Condition {
        name: "NarthexBlocksNotUploaded",
        expr: "narthex_ingest_blocks_unshipped > 0 or narthex_sidecar_blocks_pending > 0",
        hold: "30m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has blocks that are not in the bucket",
        runbook: "The log has the bucket's error; check credentials, quota and reachability. Uploads are retried. A\n\
            receiver keeps its blocks until then, so watch its disk. Behind a sidecar, Prometheus deletes them\n\
            when its retention ends.",
    },
    Condition {
        name: "NarthexBlockCutFailing",
        expr: "sum by (job, instance) (increase(narthex_ingest_cut_failures_total[30m])) > 0",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot write blocks",
        runbook: "The samples stay in memory and in the WAL, and both grow. The log has the cause, usually a full\n\
            disk.",
    },
    Condition {
        name: "NarthexLocalBlocksQuarantined",
        expr: "narthex_ingest_blocks_quarantined > 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has damaged blocks on its disk",
        runbook: "Check the disk. The blocks are in `blocks/quarantine` of the data directory, each with a `.reason` file.\n\
            Their samples are read from the bucket or the WAL, unless a block was damaged before its upload: a\n\
            `.lost` file then says so, and only other ring members have those samples. Remove a block's\n\
            directory to end the alert.",
    },
    Condition {
        name: "NarthexLocalSamplesLost",
        expr: "narthex_ingest_open_losses > 0",
        hold: "1m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has lost samples to damage on its disk",
        runbook: "Its WAL or a block that was not uploaded is damaged, and no other member is sure to have the samples.\n\
            Queries and rules that read those times fail, and name them. Check the disk, send the samples again if you\n\
            can, and run `narthex tools ring accept-loss`; see [A receiver's disk](reference/damage.md#a-receivers-disk).",
    },
    Condition {
        name: "NarthexPushgatewayOutOfSync",
        expr: "narthex_pushgateway_out_of_sync == 1",
        hold: "2m",
        severity: Warning,
        overview: Lasting,
        summary: "{{ $labels.instance }} cannot sync its Pushgateway groups",
        runbook: "The node reaches no majority of the members or cannot store a group; its log has the cause. Other\n\
            members write the samples if they have a [majority](reference/pushgateway.md#in-a-ring). \
            Otherwise pushes fail,\n\
            and pushed series disappear from queries after five minutes.",
    },
    Condition {
        name: "NarthexPushgatewayWritesFailing",
        expr: "sum by (job, instance) (increase(narthex_pushgateway_write_failures_total[5m])) > 0",
        hold: "10m",
        severity: Warning,
        overview: Lasting,
        summary: "{{ $labels.instance }} keeps failing to write the samples of Pushgateway groups",
        runbook: "Some pushed series are missing from queries. `/api/v1/senders` shows the tenant and the cause under the\n\
            sender `narthex-pushgateway`. Raise the [limit](reference/tenants.md#limits) that it names, \
            or delete groups.",
    },
    Condition {
        name: "NarthexPushgatewayFilesDamaged",
        expr: "narthex_pushgateway_damaged_files > 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} could not load some Pushgateway groups",
        runbook: "Check the disk; the log names the files. In a ring, the other members restore the groups. A single node\n\
            lacks them until their next push. Remove the files and restart to end the alert.",
    },
    Condition {
        name: "NarthexBucketSyncFailing",
        expr: "sum by (job, instance) (increase(narthex_storage_gateway_sync_failures_total[10m])) > 0",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot list the bucket",
        runbook: "Queries of history fail, since they may miss new blocks. The log has the bucket's error; check credentials and\n\
            reachability.",
    },
    Condition {
        name: "NarthexBucketFailing",
        expr: "sum by (job, instance) (rate(narthex_bucket_operation_failures_total[5m]))\n\
            / sum by (job, instance) (rate(narthex_bucket_operations_total[5m])) > 0.05",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} fails more than 5% of bucket operations",
        runbook: "The label `operation` of `narthex_bucket_operation_failures_total` says which, and the log has the\n\
            error. Check credentials, permissions, quota and rate limits.",
    },
    Condition {
        name: "NarthexBucketPermissionMissing",
        expr: "narthex_bucket_permission_denied == 1",
        hold: "2h",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} lacks the permission to {{ $labels.permission }} {{ $labels.prefix }}* in the \
            bucket, for {{ $labels.feature }}",
        runbook: "Blocks and queries are not affected. [Grant the permission](reference/object-storage.md#permissions), \
            which\n\
            takes effect within an hour, or silence the alert to do without the feature. A store gateway with\n\
            `--store.manifest=false` writes nothing. On GCS, replacing an object needs `storage.objects.delete`.",
    },
    Condition {
        name: "NarthexBucketSlow",
        expr: "histogram_quantile(0.9, sum by (job, instance, le)\n\
            (rate(narthex_bucket_operation_duration_seconds_bucket{operation=~\"get.*|head\"}[5m]))) > 2",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} waits more than 2 s for 10% of bucket reads",
        runbook: "Queries over older data are slow. Check the load and rate limits of the object store, and the\n\
            network to it. A larger `--store.cache-disk-bytes` saves reads.",
    },
    Condition {
        name: "NarthexBlocksUnreadable",
        expr: "sum by (job, instance) (narthex_storage_gateway_blocks_aside) > 0",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot read some blocks in the bucket",
        runbook: "Queries over their tenant and time fail. The log names the blocks, and the label `reason` of\n\
            `narthex_storage_gateway_blocks_aside` the damaged part. Run `narthex tools bucket verify`.",
    },
    Condition {
        name: "NarthexHeaderCacheOverflowing",
        expr: "sum by (job, instance, reason) (increase(narthex_storage_gateway_header_overflows_total[30m])) > 0",
        hold: "45m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot cache index headers (reason: {{ $labels.reason }})",
        runbook: "Queries download the same index headers again and slow down. For the reason `limit`, raise\n\
            `--store.header-disk-bytes`. For `disk`, free space in the data directory or replace its disk.",
    },
    Condition {
        name: "NarthexCompactionFailing",
        expr: "sum by (job, instance) (increase(narthex_compact_failures_total[30m])) > 0",
        hold: "45m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} keeps failing to compact the bucket",
        runbook: "No data is lost, but queries slow down and retention may lag. The log names the blocks and the\n\
            cause. Check the free space in the data directory, then run `narthex tools bucket verify`. See\n\
            [Compaction](reference/compaction.md).",
    },
    Condition {
        name: "NarthexCompactorStalled",
        expr: "time() - narthex_compact_last_progress_timestamp_seconds > 21600",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has finished no compaction job or pass for 6 hours",
        runbook: "Queries slow down and retention is not applied. The log says whether passes fail, or wait for\n\
            another compactor on the same data directory. If it is silent, check the disk and the bucket, and\n\
            restart the process.",
    },
    Condition {
        name: "NarthexNoCompactor",
        expr: "count(narthex_storage_gateway_blocks > 0 unless narthex_bucket_embedded == 1)\n\
            unless count((narthex_compact_standing_down == 0 or thanos_compact_halted)\n\
            unless narthex_bucket_embedded == 1)",
        hold: "2h",
        severity: Warning,
        overview: By("narthex_bucket_uncompacted == 1"),
        summary: "No compactor works on the bucket",
        runbook: "Queries slow down and retention is not applied. The nodes' log says why they do not compact by default.\n\
            If no other installation uses the bucket, run `narthex compact --wait`, or give the receivers\n\
            `--compact.enable`; see [Compaction](reference/compaction.md). Thanos's compactor counts too if the same\n\
            Prometheus scrapes it. Remove this alert if the compactor runs as a periodic job.",
    },
    Condition {
        name: "NarthexRetentionNotApplied",
        expr: "narthex_retention_unapplied == 1",
        hold: "2h",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has a retention that no compactor applies",
        runbook: "Old samples stay, and the bucket grows. Give the retention to the bucket's compactor. If there is none\n\
            and no other installation uses the bucket, set `--compact.enable` and grant the permission to delete. See\n\
            [where the compactor runs](reference/compaction.md#where-it-runs).",
    },
    Condition {
        name: "NarthexRingKeepsOneCopy",
        expr: "max by (job) (narthex_ring_single_copy_by_default) == 1",
        hold: "1h",
        severity: Warning,
        overview: AtOnce,
        summary: "The ring has three or more members, but keeps only one copy of each series",
        runbook: "A lost disk loses its recent samples. Run `narthex tools ring replication-factor 3`, if the members have\n\
            the memory for three times their series. To keep one copy and end this alert, run it with `1`.",
    },
    Condition {
        name: "NarthexCompactionBlocked",
        expr: "narthex_compact_blocks_blocked > 0",
        hold: "1h",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot merge, downsample or expire some blocks",
        runbook: "No data is lost, but the bucket grows. `obstacles` in `/api/v1/blocks` names each block and [the\n\
            reason](reference/compaction.md#work-that-does-not-start): repair a quarantined block, or \
            give the compactor\n\
            more disk space.",
    },
    Condition {
        name: "NarthexBlocksQuarantined",
        expr: "narthex_compact_blocks_quarantined > 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has quarantined damaged blocks",
        runbook: "These blocks are not compacted, and some of their samples may be unreadable. The Blocks page has the\n\
            reasons. Run `narthex tools bucket verify --repair`, or restore them from a [backup](operate/backup.md).",
    },
    Condition {
        name: "NarthexBlockHealed",
        expr: "increase(narthex_compact_blocks_healed_total[1h]) > 0",
        hold: "",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} found a damaged block and healed it",
        runbook: "No sample is lost, but the disk or the bucket has changed stored data. The log names the block.\n\
            Check the storage, and run `narthex tools bucket verify --deep`; see [Damaged blocks](reference/damage.md).",
    },
    Condition {
        name: "NarthexStoredSamplesLost",
        expr: "narthex_compact_blocks_with_lost_samples > 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has blocks that lost samples in a repair",
        runbook: "Queries over those times fail, and the Blocks page names them. \
            [Restore](operate/backup.md#restore-a-part) a backup\n\
            from before the damage, or [accept the loss](reference/damage.md#lost-samples).",
    },
    Condition {
        name: "NarthexCompactedBlockLost",
        expr: "sum by (job, instance) (increase(narthex_compact_blocks_restored_total{reason=\"successor\"}[1h])) > \
            0\n\
            or sum by (job, instance) (narthex_compact_blocks_restored_total{reason=\"successor\"} > 0\n\
            unless last_over_time(narthex_compact_blocks_restored_total{reason=\"successor\"}[5m] offset 1h))",
        hold: "",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} found a compacted block missing or damaged",
        runbook: "The compactor has restored that block's inputs and repeats the work. Find what removed or damaged\n\
            it, such as a lifecycle rule of the bucket, and run `narthex tools bucket verify`. Older blocks have\n\
            no inputs left and need a [backup](operate/backup.md).",
    },
    Condition {
        name: "NarthexDeletionFailing",
        expr: "narthex_deletions_failing > 0",
        hold: "10m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot apply a deletion that it missed",
        runbook: "The member refuses that tenant's reads in the deleted range, so that deleted samples do not return.\n\
            Its log has the cause, which is usually a full disk.",
    },
    Condition {
        name: "NarthexQueriesFailing",
        expr: "sum by (job, instance) (rate(narthex_querier_requests_total{code=~\"5..\"}[5m]))\n\
            / sum by (job, instance) (rate(narthex_querier_requests_total[5m])) > 0.05",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} fails more than 5% of queries",
        runbook: "If `narthex_querier_refused_total` rises, the queue is full: add queriers or raise the\n\
            [limits](reference/querying.md#limits). If `narthex_querier_source_failures_total` rises, \
            its label `source`\n\
            names the failing process.",
    },
    Condition {
        name: "NarthexQueriesSlow",
        expr: "histogram_quantile(0.9, sum by (job, instance, le)\n\
            (rate(narthex_querier_request_duration_seconds_bucket{handler=~\"/api/v1/query(_range)?\"}[5m]))) > \
            10",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} takes more than 10 s for 10% of queries",
        runbook: "`/api/v1/status/queries` lists the [slow \
            queries](reference/cluster-views.md#running-and-slow-queries), and\n\
            the Query page shows the time per source. If `narthex_querier_waiting` is above 0, add queriers or\n\
            raise `--query.concurrency`.",
    },
    Condition {
        name: "NarthexEndpointDown",
        expr: "narthex_querier_endpoint_up == 0\n\
            unless on (job, instance, endpoint) label_replace(narthex_receiver_peer_up == 0, \"endpoint\", \
            \"$1\", \"peer\", \"(.*)\")",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot read from the endpoint {{ $labels.endpoint }}",
        runbook: "Queries fail unless another source has the same data. `/api/v1/stores` has the error.\n\
            Start that process, check the network and certificates, or remove it from the endpoints.",
    },
    Condition {
        name: "NarthexDnsFailing",
        expr: "sum by (job, instance, target) (increase(narthex_dns_lookups_total{result!=\"found\"}[5m])) > 0",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot resolve a DNS name of its {{ $labels.target }}",
        runbook: "The process misses new addresses, or has none. The log has the name and the error. Check the name,\n\
            the service behind it and the name servers.",
    },
    Condition {
        name: "NarthexStoreApiFailing",
        expr: "sum by (job, instance) \
            (rate(narthex_grpc_requests_total{method=~\"Series|LabelNames|LabelValues|Session\", \
            code=~\"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded\"}[5m]))\n\
            / sum by (job, instance) \
            (rate(narthex_grpc_requests_total{method=~\"Series|LabelNames|LabelValues|Session\"}[5m])) > 0.05",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} fails more than 5% of StoreAPI reads",
        runbook: "The queriers' errors and warnings have the cause. The label `code` of `narthex_grpc_requests_total`\n\
            is `Unavailable` if the bucket or a sidecar's Prometheus fails, `DataLoss` for a damaged block, and\n\
            `DeadlineExceeded` if the querier gave up.",
    },
    Condition {
        name: "NarthexStoreApiSlow",
        expr: "histogram_quantile(0.9, sum by (job, instance, le)\n\
            (rate(narthex_grpc_request_duration_seconds_bucket{method=~\"Series|LabelNames|LabelValues|Session\"}[5m]))) \
            > 5",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} takes more than 5 s to begin 10% of StoreAPI responses",
        runbook: "If `narthex_grpc_queue_duration_seconds` is high, raise `--store.concurrency` or add store gateways.\n\
            Otherwise check the CPU, and the latency of the bucket or of a sidecar's Prometheus.",
    },
    Condition {
        name: "NarthexRulesFailing",
        expr: "sum by (job, instance) (increase(narthex_rule_evaluation_failures_total[5m])) > 0",
        hold: "10m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} fails to evaluate rules",
        runbook: "A failing rule raises no new alerts. `/api/v1/rules` shows `lastError` for each rule. If a source is\n\
            missing, restore it; recordings are then [caught up](reference/rules.md#missing-data-and-outages).",
    },
    Condition {
        name: "NarthexRuleEvaluationsMissed",
        expr: "sum by (job, instance) (increase(narthex_rule_group_iterations_missed_total[5m])) > 0\n\
            or sum by (job, instance) (increase(narthex_rule_recordings_missed_total[5m])) > 0",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} keeps missing rule evaluations",
        runbook: "Alerts come late, and recorded series can have gaps. A group takes longer than its interval, or its\n\
            recordings could not be [caught up](reference/rules.md#missing-data-and-outages). `evaluationTime` in\n\
            `/api/v1/rules` shows the slow groups; make them cheaper or less frequent.",
    },
    Condition {
        name: "NarthexRulesDelayed",
        expr: "narthex_rule_groups_waiting > 0",
        hold: "15m",
        severity: Warning,
        overview: Lasting,
        summary: "{{ $labels.instance }} has rule groups that wait for an evaluation slot",
        runbook: "`evaluationTime` in `/api/v1/rules` shows the slow groups. Make them cheaper or less frequent, or\n\
            raise `--rule.concurrency`.",
    },
    Condition {
        name: "NarthexRulesNotLoaded",
        expr: "narthex_rule_files_incomplete > 0",
        hold: "5m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} does not run all rules of an invalid file",
        runbook: "These rules raise no alerts and record nothing, because this process has no valid version of their\n\
            file. The Rules page has the error. Validate the fix with `narthex check rules`.",
    },
    Condition {
        name: "NarthexRuleGroupInvalid",
        expr: "narthex_rule_groups_invalid > 0",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} skips stored rule groups that are invalid",
        runbook: "The log names the group and its error. Replace or delete it through the [rules\n\
            API](reference/rules.md#tenants-and-the-rules-api).",
    },
    Condition {
        name: "NarthexTemplatesFailing",
        expr: "sum by (job, instance) (increase(narthex_rule_template_failures_total[5m])) > 0",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} sends alerts with an error in place of a label or annotation",
        runbook: "The log names the rule. Its [template](reference/templates.md) is wrong for the data, \
            or exceeds a limit.",
    },
    Condition {
        name: "NarthexRuleOutputNotSent",
        expr: "sum by (job, instance) (increase(narthex_rule_remote_write_errors_total[5m])) > 0",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot send the output of its rules",
        runbook: "The log names the destination and its error. Output waits in a [queue on\n\
            disk](reference/rules.md#remote-write); `narthex_rule_remote_write_dropped_total` counts what did not fit.",
    },
    Condition {
        name: "NarthexRulerSilent",
        expr: "time() - max by (job) (narthex_rule_watchdog_last_firing_timestamp_seconds) > 180\n\
            and max by (job) (narthex_rule_watchdogs_loaded) > 0",
        hold: "3m",
        severity: Critical,
        overview: Cluster,
        summary: "No ruler of {{ $labels.job }} can evaluate rules on fresh data",
        runbook: "The watchdog rule has stopped firing: the ruler cannot store its heartbeat, cannot read it back\n\
            completely, or does not run. Other alerts are then probably not raised either. `/api/v1/rules` shows\n\
            the error of the groups `watchdog` and `watchdog-heartbeat`; \
            [Outages](reference/consistency.md#outages) says\n\
            what each failure stops.\n\
            \n\
            This alert needs those two groups from [rules.yml](../deploy/compose/config/rules.yml) in Narthex's\n\
            own rule files. To notice the loss of the Prometheus or the Alertmanager too, route\n\
            `NarthexWatchdog` to a dead man's switch, a service that pages when notifications stop:\n\
            \n\
            ```yaml\n\
            route:\n\
            \x20 routes: [{matchers: ['watchdog=\"true\"'], receiver: switch, group_interval: 1m, \
            repeat_interval: 1m}]\n\
            ```",
    },
    Condition {
        name: "NarthexAlertsNotDelivered",
        expr: "sum by (job, instance) (increase(narthex_notifier_errors_total[5m])) > 0",
        hold: "10m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot reach an Alertmanager",
        runbook: "Alerts wait in memory and are retried. The log names the Alertmanager and its error. Check its\n\
            address, certificate and credentials.",
    },
    Condition {
        name: "NarthexAlertsDropped",
        expr: "sum by (job, instance) (increase(narthex_notifier_alerts_dropped_total[5m])) > 0",
        hold: "",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has dropped alerts",
        runbook: "An Alertmanager rejected them as invalid, or their queue was full. The log has the response. Correct\n\
            the labels of the rule, restore the Alertmanager, or raise the [memory limit](deploy/sizing.md).",
    },
    Condition {
        name: "NarthexSettingsDiffer",
        expr: "narthex_settings_differing == 1",
        hold: "30m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has {{ $labels.own }} for --{{ $labels.setting }}, but {{ $labels.peer }} has \
            {{ $labels.theirs }}",
        runbook: "Results, tenants or expiry depend on which process does the work. Give all processes the same\n\
            value, best from one settings file. This is expected while a change is rolled out.",
    },
    Condition {
        name: "NarthexGrpcUnprotected",
        expr: "narthex_grpc_unprotected == 1",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} needs credentials for HTTP, but its gRPC port is open to the network",
        runbook: "Anyone who reaches that port can read and write every tenant. Require client certificates in\n\
            `--grpc.config.file`, or put `--grpc.address` on loopback if no other process needs it.",
    },
    Condition {
        name: "NarthexCertificateExpiring",
        expr: "narthex_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400",
        hold: "15m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has a certificate that expires within 14 days, or has expired: \
            {{ $labels.subject }} from {{ $labels.source }}",
        runbook: "Connections fail once it has expired. [Renew it](deploy/security.md#renew-a-certificate), or remove\n\
            an authority that is no longer used.\n\
            \n\
            The certificates of buckets, Alertmanagers and `--endpoint.tls` are read only at start-up, so restart the\n\
            process. If a tool renews certificates that last less than a month, lower the threshold of this alert.",
    },
    Condition {
        name: "NarthexTlsHandshakesFailing",
        expr: "sum by (job, instance, reason) \
            (increase(narthex_tls_handshake_failures_total{reason!=\"other\"}[5m])) > 3",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} fails TLS handshakes: {{ $labels.reason }}",
        runbook: "Some clients cannot connect, and senders lose samples once their queues are full. The log has their\n\
            addresses. This process does not accept their certificate (`client_certificate`), they do not accept its\n\
            own (`server_certificate`), they use no TLS (`plain_text`), or no version or cipher suite is common\n\
            (`protocol`). Check expiry, authorities, URLs and `min_version`.",
    },
    Condition {
        name: "NarthexBackupOverdue",
        expr: "max by (job) (narthex_backup_due_timestamp_seconds > 0) < time()",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "The last complete backup is too old",
        runbook: "No [backup](operate/backup.md) has succeeded within its `--max-age`, 50 hours by default. Check the\n\
            schedule, and the output of the last run. If backups are meant to be rarer or to end, run one with a\n\
            longer `--max-age` or with 0.",
    },
    Condition {
        name: "NarthexClockWrong",
        expr: "abs(narthex_ring_clock_offset_seconds) > 5",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} has a clock that is more than 5 s off that of the other members",
        runbook: "Its rules and queries use the wrong time, and it may reject samples as too new or too old. Check\n\
            the time synchronisation of its host. `narthex_ring_clock_offset_seconds` has the difference.",
    },
    Condition {
        name: "NarthexReplicaLabelConflict",
        expr: "max by (job, tenant, metric, label) (narthex_ingest_replica_label_conflict) == 1",
        hold: "5m",
        severity: Warning,
        overview: AtOnce,
        summary: "Queries merge distinct series of {{ $labels.metric }} in tenant {{ $labels.tenant }}, because \
            {{ $labels.label }} is a replica label",
        runbook: "An exporter has its own label of that name, so queries and alerts see only one of its series. Label\n\
            your [HA pairs](use/ha-pairs.md) with `prometheus_replica`, and remove the other name from\n\
            `--query.replica-label`, or rename the exporter's label. The alert ends half an hour after the last\n\
            evidence.",
    },
    Condition {
        name: "NarthexMimirBlocksNotServed",
        expr: "narthex_bucket_mimir_layout == 1",
        hold: "10m",
        severity: Warning,
        overview: AtOnce,
        summary: "{{ $labels.instance }} finds blocks of Mimir or Cortex in its bucket, and does not serve them",
        runbook: "Copy them with their tenants by `narthex tools bucket import-mimir`.",
    },
    Condition {
        name: "NarthexReloadFailed",
        expr: "min by (job, instance) (narthex_config_last_reload_successful == 0\n\
            or narthex_rule_last_reload_successful == 0 or narthex_sidecar_last_reload_successful == 0)",
        hold: "5m",
        severity: Warning,
        overview: By("narthex_config_last_reload_successful == 0\n\
            or narthex_rule_last_reload_successful == 0 or narthex_sidecar_last_reload_successful == 0"),
        summary: "{{ $labels.instance }} runs on an outdated configuration",
        runbook: "A changed file is invalid and the previous version stays in use. Unless it is a rule file, the\n\
            next start would fail. The log names the file and line. Validate the fix with\n\
            `narthex check config` or `narthex check rules`.",
    },
    Condition {
        name: "NarthexSidecarLostPrometheus",
        expr: "narthex_sidecar_prometheus_up == 0",
        hold: "5m",
        severity: Critical,
        overview: AtOnce,
        summary: "{{ $labels.instance }} cannot use its Prometheus",
        runbook: "Queries that need this server's recent samples fail. The sidecar's log says whether\n\
            Prometheus is unreachable or has an [unsafe set-up](reference/sidecar.md#requirements).",
    },
];
