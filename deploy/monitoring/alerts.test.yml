# For each alert, a case that fires it and a similar one that must not. Run: promtool test rules alerts.test.yml
rule_files:
  - alerts.yml
evaluation_interval: 1m
tests:
  - name: LakebedNoMetrics fires
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNoMetrics
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Prometheus has no Lakebed targets"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednometrics
  - name: LakebedNoMetrics stays quiet
    interval: 1m
    input_series:
      - {series: 'up{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNoMetrics
        exp_alerts: []
  - name: LakebedTargetDown fires
    interval: 1m
    input_series:
      - {series: 'up{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedTargetDown
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "Prometheus cannot scrape n"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedtargetdown
  - name: LakebedTargetDown stays quiet
    interval: 1m
    input_series:
      - {series: 'up{job="lakebed",instance="n"}', values: '1+0x27 0 0 0'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedTargetDown
        exp_alerts: []
  - name: LakebedNoLeader fires
    interval: 1m
    input_series:
      - {series: 'up{job="lakebed",instance="n",role="controller"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNoLeader
        exp_alerts:
          - exp_labels: {job: lakebed, severity: critical}
            exp_annotations:
              summary: "No controller of lakebed leads"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednoleader
  - name: LakebedNoLeader stays quiet
    interval: 1m
    input_series:
      - {series: 'up{job="lakebed",instance="n",role="controller"}', values: '1+0x60'}
      - {series: 'lakebed_controller_leader{job="lakebed",instance="n"}', values: '1+0x60'}
      - {series: 'lakebed_controller_leader{job="lakebed",instance="m"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNoLeader
        exp_alerts: []
  - name: LakebedNeedsRecovery fires
    interval: 1m
    input_series:
      - {series: 'lakebed_controller_needs_recovery{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNeedsRecovery
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: critical}
            exp_annotations:
              summary: "The state of n is empty or outdated"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedneedsrecovery
  - name: LakebedNeedsRecovery stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_controller_needs_recovery{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNeedsRecovery
        exp_alerts: []
  - name: LakebedNodeDown fires
    interval: 1m
    input_series:
      - {series: 'lakebed_node_up{job="lakebed",instance="n",node="safekeeper-1"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNodeDown
        exp_alerts:
          - exp_labels: {job: lakebed, node: safekeeper-1, severity: warning}
            exp_annotations:
              summary: "safekeeper-1 is down"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednodedown
  - name: LakebedNodeDown stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_node_up{job="lakebed",instance="n",node="safekeeper-1"}', values: '1+0x29 0'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNodeDown
        exp_alerts: []
  - name: LakebedNodeUnhealthy fires
    interval: 1m
    input_series:
      - {series: 'lakebed_node_unhealthy{job="lakebed",instance="n",node="agent-a",resource="disk",action="failover"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNodeUnhealthy
        exp_alerts:
          - exp_labels: {job: lakebed, node: agent-a, resource: disk, action: failover, severity: warning}
            exp_annotations:
              summary: "agent-a fails its disk check (action: failover)"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednodeunhealthy
  - name: LakebedNodeUnhealthy stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_node_unhealthy{job="lakebed",instance="n",node="agent-a",resource="disk",action="failover"}', values: '_x29 1 stale'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNodeUnhealthy
        exp_alerts: []
  - name: LakebedNoGateway fires
    interval: 1m
    input_series:
      - {series: 'lakebed_node_up{job="lakebed",instance="n",node_role="gateway"}', values: '1+0x10 stale'}
      - {series: 'lakebed_node_up{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNoGateway
        exp_alerts:
          - exp_labels: {job: lakebed, severity: critical}
            exp_annotations:
              summary: "lakebed has no gateway"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednogateway
  - name: LakebedNoGateway stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_node_up{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedNoGateway
        exp_alerts: []
  - name: LakebedQuorumLost fires
    interval: 1m
    input_series:
      - {series: 'lakebed_cluster_branches_without_quorum{job="lakebed",instance="n"}', values: '3+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedQuorumLost
        exp_alerts:
          - exp_labels: {job: lakebed, severity: critical}
            exp_annotations:
              summary: "Branches of lakebed cannot commit"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedquorumlost
  - name: LakebedQuorumLost stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_cluster_branches_without_quorum{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedQuorumLost
        exp_alerts: []
  - name: LakebedUnhealthy fires
    interval: 1m
    input_series:
      - {series: 'lakebed_healthy{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedUnhealthy
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "n reports a problem"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedunhealthy
  - name: LakebedUnhealthy stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_healthy{job="lakebed",instance="n"}', values: '1+0x28 0 0'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedUnhealthy
        exp_alerts: []
  - name: LakebedStoreFailing fires
    interval: 1m
    input_series:
      - {series: 'lakebed_store_failing{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedStoreFailing
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: critical}
            exp_annotations:
              summary: "n cannot use object storage"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedstorefailing
  - name: LakebedStoreFailing stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_store_failing{job="lakebed",instance="n"}', values: '0+0x28 1 1'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedStoreFailing
        exp_alerts: []
  - name: LakebedStateBackupStale fires
    interval: 1m
    input_series:
      - {series: 'lakebed_controller_backup_failing{job="lakebed",instance="n"}', values: '0+0x60'}
      - {series: 'lakebed_cluster_backup_timestamp_seconds{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedStateBackupStale
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "The state of the controllers is not being backed up"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedstatebackupstale
  - name: LakebedStateBackupStale stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_controller_backup_failing{job="lakebed",instance="n"}', values: '0+0x60'}
      - {series: 'lakebed_cluster_backup_timestamp_seconds{job="lakebed",instance="n"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedStateBackupStale
        exp_alerts: []
  - name: LakebedWalUploadStalled fires
    interval: 1m
    input_series:
      - {series: 'lakebed_safekeeper_backup_wait_seconds{job="lakebed",instance="n"}', values: '0+60x60'}
      - {series: 'lakebed_safekeeper_backup_interval_seconds{job="lakebed",instance="n"}', values: '10+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedWalUploadStalled
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: critical}
            exp_annotations:
              summary: "WAL on n is not reaching object storage"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedwaluploadstalled
  - name: LakebedWalUploadStalled stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_safekeeper_backup_wait_seconds{job="lakebed",instance="n"}', values: '600+0x60'}
      - {series: 'lakebed_safekeeper_backup_interval_seconds{job="lakebed",instance="n"}', values: '600+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedWalUploadStalled
        exp_alerts: []
  - name: LakebedDiskLow fires
    interval: 1m
    input_series:
      - {series: 'lakebed_filesystem_available_bytes{job="lakebed",instance="n",purpose="data"}', values: '5+0x60'}
      - {series: 'lakebed_filesystem_size_bytes{job="lakebed",instance="n",purpose="data"}', values: '100+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedDiskLow
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, purpose: data, severity: warning}
            exp_annotations:
              summary: "The disk of n is over 90% full"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebeddisklow
  - name: LakebedDiskLow stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_filesystem_available_bytes{job="lakebed",instance="n",purpose="data"}', values: '5+0x60'}
      - {series: 'lakebed_filesystem_size_bytes{job="lakebed",instance="n",purpose="data"}', values: '100+0x60'}
      - {series: 'lakebed_pageserver_local_bytes{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedDiskLow
        exp_alerts: []
  - name: LakebedDiskFull fires
    interval: 1m
    input_series:
      - {series: 'lakebed_filesystem_available_bytes{job="lakebed",instance="n",purpose="data"}', values: '1000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedDiskFull
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, purpose: data, severity: critical}
            exp_annotations:
              summary: "The disk of n is full"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebeddiskfull
  - name: LakebedDiskFull stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_filesystem_available_bytes{job="lakebed",instance="n",purpose="data"}', values: '1000000000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedDiskFull
        exp_alerts: []
  - name: LakebedSharedMemoryLow fires
    interval: 1m
    input_series:
      - {series: 'lakebed_filesystem_available_bytes{job="lakebed",instance="n",purpose="shared_memory"}', values: '1000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedSharedMemoryLow
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, purpose: shared_memory, severity: warning}
            exp_annotations:
              summary: "/dev/shm is almost full on n"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedsharedmemorylow
  - name: LakebedSharedMemoryLow stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_filesystem_available_bytes{job="lakebed",instance="n",purpose="data"}', values: '1000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedSharedMemoryLow
        exp_alerts: []
  - name: LakebedSlowWalFlush fires
    interval: 1m
    input_series:
      - {series: 'lakebed_safekeeper_flush_duration_seconds_bucket{job="lakebed",instance="n",le="0.01"}', values: '0+0x60'}
      - {series: 'lakebed_safekeeper_flush_duration_seconds_bucket{job="lakebed",instance="n",le="1"}', values: '0+60x60'}
      - {series: 'lakebed_safekeeper_flush_duration_seconds_bucket{job="lakebed",instance="n",le="+Inf"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedSlowWalFlush
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "WAL flushes on n are slow"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedslowwalflush
  - name: LakebedSlowWalFlush stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_safekeeper_flush_duration_seconds_bucket{job="lakebed",instance="n",le="0.01"}', values: '0+60x60'}
      - {series: 'lakebed_safekeeper_flush_duration_seconds_bucket{job="lakebed",instance="n",le="1"}', values: '0+60x60'}
      - {series: 'lakebed_safekeeper_flush_duration_seconds_bucket{job="lakebed",instance="n",le="+Inf"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedSlowWalFlush
        exp_alerts: []
  - name: LakebedIngestLag fires
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_ingest_lag_bytes{job="lakebed",instance="n"}', values: '1000000000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedIngestLag
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "n lags behind committed WAL"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedingestlag
  - name: LakebedIngestLag stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_ingest_lag_bytes{job="lakebed",instance="n"}', values: '1000000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedIngestLag
        exp_alerts: []
  - name: LakebedSlowPageReads fires
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_page_duration_seconds_bucket{job="lakebed",instance="n",le="0.01"}', values: '0+0x60'}
      - {series: 'lakebed_pageserver_page_duration_seconds_bucket{job="lakebed",instance="n",le="1"}', values: '0+60x60'}
      - {series: 'lakebed_pageserver_page_duration_seconds_bucket{job="lakebed",instance="n",le="+Inf"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedSlowPageReads
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "Page reads on n are slow"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedslowpagereads
  - name: LakebedSlowPageReads stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_page_duration_seconds_bucket{job="lakebed",instance="n",le="0.01"}', values: '0+60x60'}
      - {series: 'lakebed_pageserver_page_duration_seconds_bucket{job="lakebed",instance="n",le="1"}', values: '0+60x60'}
      - {series: 'lakebed_pageserver_page_duration_seconds_bucket{job="lakebed",instance="n",le="+Inf"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedSlowPageReads
        exp_alerts: []
  - name: LakebedPageReadsFailing fires
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_page_failures_total{job="lakebed",instance="n"}', values: '0+1x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedPageReadsFailing
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: critical}
            exp_annotations:
              summary: "Page reads fail on n"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedpagereadsfailing
  - name: LakebedPageReadsFailing stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_page_failures_total{job="lakebed",instance="n"}', values: '0+0x27 4 4 4'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedPageReadsFailing
        exp_alerts: []
  - name: LakebedCompactionFailing fires
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_compaction_failures_total{job="lakebed",instance="n"}', values: '0+1x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedCompactionFailing
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "Compaction fails on n"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcompactionfailing
  - name: LakebedCompactionFailing stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_pageserver_compaction_failures_total{job="lakebed",instance="n"}', values: '5+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedCompactionFailing
        exp_alerts: []
  - name: LakebedCorruption fires
    interval: 1m
    input_series:
      - {series: 'lakebed_safekeeper_scrub_repair_failures_total{job="lakebed",instance="n"}', values: '0+0x9 1+0x50'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedCorruption
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: critical}
            exp_annotations:
              summary: "n found corruption that it cannot repair"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcorruption
  - name: LakebedCorruption stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_safekeeper_scrub_repair_failures_total{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedCorruption
        exp_alerts: []
  - name: LakebedComputesFailing fires
    interval: 1m
    input_series:
      - {series: 'lakebed_agent_failures_total{job="lakebed",instance="n"}', values: '0+1x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedComputesFailing
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "Computes keep failing on n"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcomputesfailing
  - name: LakebedComputesFailing stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_agent_failures_total{job="lakebed",instance="n"}', values: '0+0x20 1+0x40'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedComputesFailing
        exp_alerts: []
  - name: LakebedReplicaLag fires
    interval: 1m
    input_series:
      - {series: 'lakebed_compute_replica_lag_seconds{job="lakebed",instance="n"}', values: '90+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedReplicaLag
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "The replica n is over a minute behind"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedreplicalag
  - name: LakebedReplicaLag stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_compute_replica_lag_seconds{job="lakebed",instance="n"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedReplicaLag
        exp_alerts: []
  - name: LakebedWalClientLag fires
    interval: 1m
    input_series:
      - {series: 'lakebed_wal_client_lag_seconds{job="lakebed",instance="n"}', values: '90+0x60'}
      - {series: 'lakebed_wal_client_lag_bytes{job="lakebed",instance="n"}', values: '100000000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedWalClientLag
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "n lags behind its source server"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedwalclientlag
  - name: LakebedWalClientLag stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_wal_client_lag_seconds{job="lakebed",instance="n"}', values: '90+0x60'}
      - {series: 'lakebed_wal_client_lag_bytes{job="lakebed",instance="n"}', values: '100+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedWalClientLag
        exp_alerts: []
  - name: LakebedFollowerProblem fires
    interval: 1m
    input_series:
      - {series: 'lakebed_follower_problems{job="lakebed",tenant="t",branch="b"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedFollowerProblem
        exp_alerts:
          - exp_labels: {job: lakebed, tenant: t, branch: b, severity: warning}
            exp_annotations:
              summary: "Follower t/b is not current"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedfollowerproblem
  - name: LakebedFollowerProblem stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_follower_problems{job="lakebed",tenant="t",branch="b"}', values: '0+0x27 1 1 1'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedFollowerProblem
        exp_alerts: []
  - name: LakebedOldSourceWrites fires
    interval: 1m
    input_series:
      - {series: 'lakebed_follower_source_wrote_again{job="lakebed",tenant="t",branch="b"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedOldSourceWrites
        exp_alerts:
          - exp_labels: {job: lakebed, tenant: t, branch: b, severity: critical}
            exp_annotations:
              summary: "The old source of t/b runs as a second primary"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedoldsourcewrites
  - name: LakebedOldSourceWrites stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_follower_source_wrote_again{job="lakebed",tenant="t",branch="b"}', values: '0+0x60'}
      - {series: 'lakebed_follower_source_wrote_again{job="lakebed",tenant="t",branch="stopped"}', values: '1+0x60'}
      - {series: 'lakebed_follower_problems{job="lakebed",tenant="t",branch="stopped"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedOldSourceWrites
        exp_alerts: []
  - name: LakebedLakeJobFailed fires
    interval: 1m
    input_series:
      - {series: 'lakebed_lake_job_failed{job="lakebed",lake_job="j"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedLakeJobFailed
        exp_alerts:
          - exp_labels: {job: lakebed, lake_job: j, severity: warning}
            exp_annotations:
              summary: "Lake job j has failed"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlakejobfailed
  - name: LakebedLakeJobFailed stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_lake_job_failed{job="lakebed",lake_job="j"}', values: '0+0x27 1 1 1'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedLakeJobFailed
        exp_alerts: []
  - name: LakebedLakeJobLag fires
    interval: 1m
    input_series:
      - {series: 'lakebed_lake_job_lag_seconds{job="lakebed",lake_job="j"}', values: '900+0x60'}
      - {series: 'lakebed_lake_job_interval_seconds{job="lakebed",lake_job="j"}', values: '10+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedLakeJobLag
        exp_alerts:
          - exp_labels: {job: lakebed, lake_job: j, severity: warning}
            exp_annotations:
              summary: "Lake job j is over 5 minutes behind its schedule"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlakejoblag
  - name: LakebedLakeJobLag stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_lake_job_lag_seconds{job="lakebed",lake_job="j"}', values: '900+0x60'}
      - {series: 'lakebed_lake_job_interval_seconds{job="lakebed",lake_job="j"}', values: '600+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedLakeJobLag
        exp_alerts: []
  - name: LakebedLakeJobsWithoutWorker fires
    interval: 1m
    input_series:
      - {series: 'lakebed_lake_jobs_without_worker{job="lakebed"}', values: '2+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedLakeJobsWithoutWorker
        exp_alerts:
          - exp_labels: {job: lakebed, severity: warning}
            exp_annotations:
              summary: "Lake jobs of lakebed have no worker"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlakejobswithoutworker
  - name: LakebedLakeJobsWithoutWorker stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_lake_jobs_without_worker{job="lakebed"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedLakeJobsWithoutWorker
        exp_alerts: []
  - name: LakebedClockSkew fires
    interval: 1m
    input_series:
      - {series: 'lakebed_node_clock_offset_seconds{job="lakebed",instance="n",node="a"}', values: '0+0x60'}
      - {series: 'lakebed_node_clock_offset_seconds{job="lakebed",instance="n",node="b"}', values: '9+0x60'}
      - {series: 'lakebed_node_clock_offset_seconds{job="lakebed",instance="n",node="c"}', values: '9+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedClockSkew
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, node: a, severity: warning}
            exp_annotations:
              summary: "The clock of a is off by over a second"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedclockskew
  - name: LakebedClockSkew stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_node_clock_offset_seconds{job="lakebed",instance="n",node="a"}', values: '0.2+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedClockSkew
        exp_alerts: []
  - name: LakebedCertificateExpiring fires
    interval: 1m
    input_series:
      - {series: 'lakebed_certificate_expiry_timestamp_seconds{job="lakebed",instance="n"}', values: '864000+0x60'}
      - {series: 'lakebed_certificate_start_timestamp_seconds{job="lakebed",instance="n"}', values: '-30000000+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedCertificateExpiring
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "A certificate of n expires soon"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcertificateexpiring
  - name: LakebedCertificateExpiring stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_certificate_expiry_timestamp_seconds{job="lakebed",instance="n"}', values: '86400+0x60'}
      - {series: 'lakebed_certificate_start_timestamp_seconds{job="lakebed",instance="n"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedCertificateExpiring
        exp_alerts: []
  - name: LakebedLimitNear fires
    interval: 1m
    input_series:
      - {series: 'lakebed_limit_usage_ratio{job="lakebed",instance="n",tenant="t",limit="branches"}', values: '0.8+0x60'}
    alert_rule_test:
      - eval_time: 1m
        alertname: LakebedLimitNear
        exp_alerts:
          - exp_labels: {job: lakebed, tenant: t, limit: branches, severity: warning}
            exp_annotations:
              summary: "Tenant t uses 80% of its limit on branches"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlimitnear
  - name: LakebedLimitNear stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_limit_usage_ratio{job="lakebed",instance="n",tenant="t",limit="branches"}', values: '0.7+0x60'}
    alert_rule_test:
      - eval_time: 1m
        alertname: LakebedLimitNear
        exp_alerts: []
  - name: LakebedStandbyCold fires
    interval: 1m
    input_series:
      - {series: 'lakebed_standby_warm{job="lakebed",instance="n",endpoint="e"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 16m
        alertname: LakebedStandbyCold
        exp_alerts:
          - exp_labels: {job: lakebed, endpoint: e, severity: warning}
            exp_annotations:
              summary: "Endpoint e has no warm standby"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedstandbycold
  - name: LakebedStandbyCold stays quiet
    interval: 1m
    input_series:
      - {series: 'lakebed_standby_warm{job="lakebed",instance="n",endpoint="e"}', values: '0+0x10 1+0x50'}
    alert_rule_test:
      - eval_time: 16m
        alertname: LakebedStandbyCold
        exp_alerts: []
  - name: LakebedFileDescriptorsLow fires
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="lakebed",instance="n"}', values: '99+0x60'}
      - {series: 'process_max_fds{job="lakebed",instance="n"}', values: '100+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedFileDescriptorsLow
        exp_alerts:
          - exp_labels: {job: lakebed, instance: n, severity: warning}
            exp_annotations:
              summary: "n is running out of file descriptors"
              runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedfiledescriptorslow
  - name: LakebedFileDescriptorsLow stays quiet
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="lakebed",instance="n"}', values: '50+0x60'}
      - {series: 'process_max_fds{job="lakebed",instance="n"}', values: '100+0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: LakebedFileDescriptorsLow
        exp_alerts: []
