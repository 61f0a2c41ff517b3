# Alerts for Lakebed. Each links to its entry in docs/runbook.md; the package installs that at the path below.
# To link to a copy on the web, replace the prefix of `runbook_url`.
groups:
  - name: lakebed
    rules:
      - alert: LakebedNoMetrics
        expr: absent(up{job=~"lakebed.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no Lakebed targets"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednometrics
      - alert: LakebedTargetDown
        expr: up{job=~"lakebed.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedtargetdown
      - alert: LakebedNoLeader
        expr: |
          max by (job) (lakebed_controller_leader) == 0
          or (count by (job) (up{job=~"lakebed.*",role="controller"}) unless count by (job) (lakebed_controller_leader))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No controller of {{ $labels.job }} leads"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednoleader
      - alert: LakebedNeedsRecovery
        expr: lakebed_controller_needs_recovery == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $labels.instance }} is empty or outdated"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedneedsrecovery
      - alert: LakebedNodeDown
        expr: min by (job, node) (lakebed_node_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is down"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednodedown
      - alert: LakebedNodeUnhealthy
        expr: max by (job, node, resource, action) (max_over_time(lakebed_node_unhealthy[1m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} fails its {{ $labels.resource }} check (action: {{ $labels.action }})"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednodeunhealthy
      - alert: LakebedNoGateway
        expr: |
          count by (job) (max_over_time(lakebed_node_up{node_role="gateway"}[1d]))
          and on (job) count by (job) (lakebed_node_up)
          unless count by (job) (lakebed_node_up{node_role="gateway"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no gateway"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebednogateway
      - alert: LakebedQuorumLost
        expr: max by (job) (lakebed_cluster_branches_without_quorum) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Branches of {{ $labels.job }} cannot commit"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedquorumlost
      - alert: LakebedUnhealthy
        expr: lakebed_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedunhealthy
      - alert: LakebedStoreFailing
        expr: lakebed_store_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use object storage"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedstorefailing
      - alert: LakebedStateBackupStale
        expr: |
          lakebed_controller_backup_failing == 1
          or time() - lakebed_cluster_backup_timestamp_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of the controllers is not being backed up"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedstatebackupstale
      - alert: LakebedWalUploadStalled
        expr: lakebed_safekeeper_backup_wait_seconds > 3 * lakebed_safekeeper_backup_interval_seconds + 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "WAL on {{ $labels.instance }} is not reaching object storage"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedwaluploadstalled
      - alert: LakebedDiskLow
        expr: |
          lakebed_filesystem_available_bytes{purpose="data"} < 100 * 2^30
          and lakebed_filesystem_available_bytes / lakebed_filesystem_size_bytes < 0.1
          unless on (job, instance) lakebed_pageserver_local_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is over 90% full"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebeddisklow
      - alert: LakebedDiskFull
        expr: lakebed_filesystem_available_bytes{purpose="data"} < 256 * 2^20
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebeddiskfull
      - alert: LakebedSharedMemoryLow
        expr: lakebed_filesystem_available_bytes{purpose="shared_memory"} < 32 * 2^20
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "/dev/shm is almost full on {{ $labels.instance }}"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedsharedmemorylow
      - alert: LakebedSlowWalFlush
        expr: histogram_quantile(0.99, rate(lakebed_safekeeper_flush_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "WAL flushes on {{ $labels.instance }} are slow"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedslowwalflush
      - alert: LakebedIngestLag
        expr: lakebed_pageserver_ingest_lag_bytes > 512 * 2^20
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lags behind committed WAL"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedingestlag
      - alert: LakebedSlowPageReads
        expr: histogram_quantile(0.99, rate(lakebed_pageserver_page_duration_seconds_bucket[5m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Page reads on {{ $labels.instance }} are slow"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedslowpagereads
      - alert: LakebedPageReadsFailing
        expr: increase(lakebed_pageserver_page_failures_total[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Page reads fail on {{ $labels.instance }}"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedpagereadsfailing
      - alert: LakebedCompactionFailing
        expr: increase(lakebed_pageserver_compaction_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Compaction fails on {{ $labels.instance }}"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcompactionfailing
      - alert: LakebedCorruption
        expr: |
          increase(lakebed_safekeeper_scrub_repair_failures_total[1d]) > 0
          or increase(lakebed_pageserver_local_repair_failures_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found corruption that it cannot repair"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcorruption
      - alert: LakebedComputesFailing
        expr: increase(lakebed_agent_failures_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Computes keep failing on {{ $labels.instance }}"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcomputesfailing
      - alert: LakebedReplicaLag
        expr: lakebed_compute_replica_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica {{ $labels.instance }} is over a minute behind"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedreplicalag
      - alert: LakebedWalClientLag
        expr: |
          lakebed_wal_client_lag_seconds > 60
          and lakebed_wal_client_lag_bytes > 64 * 2^20
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lags behind its source server"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedwalclientlag
      - alert: LakebedFollowerProblem
        expr: avg_over_time(lakebed_follower_problems[10m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Follower {{ $labels.tenant }}/{{ $labels.branch }} is not current"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedfollowerproblem
      - alert: LakebedOldSourceWrites
        expr: lakebed_follower_source_wrote_again == 1 unless lakebed_follower_problems == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The old source of {{ $labels.tenant }}/{{ $labels.branch }} runs as a second primary"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedoldsourcewrites
      - alert: LakebedLakeJobFailed
        expr: avg_over_time(lakebed_lake_job_failed[10m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Lake job {{ $labels.lake_job }} has failed"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlakejobfailed
      - alert: LakebedLakeJobLag
        expr: lakebed_lake_job_lag_seconds > 2 * lakebed_lake_job_interval_seconds + 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Lake job {{ $labels.lake_job }} is over 5 minutes behind its schedule"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlakejoblag
      - alert: LakebedLakeJobsWithoutWorker
        expr: lakebed_lake_jobs_without_worker > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Lake jobs of {{ $labels.job }} have no worker"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlakejobswithoutworker
      - alert: LakebedLimitNear
        expr: max without (instance, zone) (lakebed_limit_usage_ratio) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: "Tenant {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its limit on {{ $labels.limit }}"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedlimitnear
      - alert: LakebedStandbyCold
        expr: max without (instance, zone) (lakebed_standby_warm) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Endpoint {{ $labels.endpoint }} has no warm standby"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedstandbycold
      - alert: LakebedClockSkew
        expr: abs(lakebed_node_clock_offset_seconds - on (job) group_left quantile by (job) (0.5, lakebed_node_clock_offset_seconds)) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.node }} is off by over a second"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedclockskew
      - alert: LakebedCertificateExpiring
        expr: |
          lakebed_certificate_expiry_timestamp_seconds - time()
          < clamp_max((lakebed_certificate_expiry_timestamp_seconds - lakebed_certificate_start_timestamp_seconds) / 4, 30 * 86400)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedcertificateexpiring
      - alert: LakebedFileDescriptorsLow
        expr: process_open_fds{job=~"lakebed.*"} / process_max_fds > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          runbook_url: file:///usr/share/doc/lakebed/docs/runbook.md#lakebedfiledescriptorslow
