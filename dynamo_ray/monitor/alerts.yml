# Alert rules for Prometheus, printed by `dynamo-ray metrics --alerts`; docs/reference/metrics.md explains them.
# severity=page needs immediate attention. severity=ticket can wait until the morning: a killed
# node, for example, restarts automatically.
#
# Two clusters can have one name, and an exporter reports a whole cluster. So the rules use `without`
# and `ignoring`, which keep the labels of each exporter apart.
groups:
  - name: dynamo_ray_page
    rules:
      - alert: DynamoRequestsFail
        expr: >-
          sum without (member, role, op, outcome) (rate(dynamo_operations_total{outcome=~"failed|unknown"}[2m]))
          / sum without (member, role, op, outcome) (rate(dynamo_operations_total[2m])) > 0.001
          and sum without (member, role, op, outcome) (increase(dynamo_operations_total{outcome=~"failed|unknown"}[5m])) > 3
          or
          sum without (member, role, op, outcome) (rate(dynamo_operations_total{outcome="refused"}[2m]))
          / sum without (member, role, op, outcome) (rate(dynamo_operations_total[2m])) > 0.05
          and sum without (member, role, op, outcome) (increase(dynamo_operations_total{outcome="refused"}[5m])) > 3
        for: 3m  # longer than the `rate` window, so that a brief spike does not page
        labels: {severity: page}
        annotations:
          summary: "Cluster {{ $labels.cluster }}: {{ $value | humanizePercentage }} of operations fail or are refused"
          runbook: "docs/operating/troubleshooting.md, section Warnings of status: `dynamo-ray status` shows which members are down, and the impact. `dynamo-ray activity` shows who calls."
      - alert: DynamoPartitionsWithoutQuorum
        expr: dynamo_partitions_without_quorum > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Cluster {{ $labels.cluster }}: {{ $value }} partitions have too few owners up for a read quorum"
          runbook: "docs/operating/troubleshooting.md, section Warnings of status: start the nodes that are down. If a node is permanently lost, see docs/operating/nodes.md."
      - alert: DynamoCoordinatorsDown
        # Only coordinators count failed requests, so no other rule would page.
        expr: max without (member, role) (dynamo_member_up{role="coordinator"}) == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "All coordinators of cluster {{ $labels.cluster }} are down"
          runbook: "docs/operating/troubleshooting.md, section Warnings of status: `dynamo-ray status` shows the cause, if it is known on the member's machine."
      - alert: DynamoNobodyAnswers
        # It is enough that any exporter reports the cluster's id. A new cluster of the same name, at
        # the same exporter or in the same namespace and job, replaces the old one.
        # The second part is for exporters of release 0.11 and earlier, which report no id.
        expr: >-
          count by (cluster, namespace, job, id) (
            last_over_time(dynamo_cluster_info[1d])
            unless on (cluster, namespace, id) dynamo_cluster_info
            unless on (cluster, namespace, job, instance) dynamo_cluster_info
            unless on (cluster, namespace, job) dynamo_cluster_info{namespace!=""}
          )
          or count by (cluster, namespace, job) (
            last_over_time(dynamo_member_up[1d])
            unless on (cluster, namespace, job) (dynamo_member_up or last_over_time(dynamo_cluster_info[1d]))
          )
          or absent(last_over_time(dynamo_member_up[1d]))
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "No metrics received{{ with $labels.cluster }} from cluster {{ . }}{{ end }}: `dynamo-ray metrics` is not running, cannot reach any member, or has a revoked token"
          runbook: "docs/reference/messages.md, section Metrics: check /healthz first, then `dynamo-ray status`."
      - alert: DynamoFilesLost
        expr: dynamo_files_lost == 1
        for: 30s  # a node replaces a lost snapshot by itself
        labels: {severity: page}
        annotations:
          summary: "Files of {{ $labels.member }} of cluster {{ $labels.cluster }} are gone, so a restart would lose its data"
          runbook: "docs/operating/troubleshooting.md, section Lost files: stop no node, and run `dynamo-ray backup create` now."
  - name: dynamo_ray_ticket
    rules:
      # The CronJobs named CLUSTER-backup, from kube-state-metrics, that have had no success for six
      # hours, although by then a run had begun or was due, or they were suspended.
      - record: dynamo:backup_cronjob_late
        expr: >-
          group by (cluster, namespace) (label_replace(
            (
              kube_cronjob_status_last_schedule_time offset 6h
              unless kube_cronjob_status_last_successful_time offset 6h >= kube_cronjob_status_last_schedule_time offset 6h
              or kube_cronjob_next_schedule_time < time() - 6 * 3600
              or kube_cronjob_spec_suspend offset 6h == 1 and kube_cronjob_spec_suspend == 1
            )
            and on (namespace, cronjob) kube_cronjob_created{cronjob=~".+-backup"} < time() - 6 * 3600
            unless on (namespace, cronjob) kube_cronjob_status_last_successful_time > time() - 6 * 3600,
            "cluster", "$1", "cronjob", "(.+)-backup"
          ))
      - alert: DynamoBackupsStopped
        # Only the scheduler knows that a backup was due. A static target has no label `namespace`.
        expr: >-
          dynamo:backup_cronjob_late and on (cluster, namespace) dynamo_healthy
          or dynamo:backup_cronjob_late and on (cluster) dynamo_healthy{namespace=""}
          or dynamo_backup_due_timestamp_seconds < time()
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The scheduled backups of cluster {{ $labels.cluster }} fail, hang or do not start"
          runbook: "docs/operating/backup.md, section Scheduled backups: the log of the last run shows why, or the events of its pod."
      - alert: DynamoSnapshotsFail
        expr: dynamo_snapshots_failing == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The snapshots of {{ $labels.member }} of cluster {{ $labels.cluster }} keep failing, so its log grows"
          runbook: "docs/operating/troubleshooting.md, section Failing snapshots: `dynamo-ray status` shows the error."
      - alert: DynamoDiskWritesFail
        expr: max_over_time(dynamo_disk_writes_failing[1m]) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Writes of {{ $labels.member }} of cluster {{ $labels.cluster }} to its disk keep failing (kind: {{ $labels.kind }})"
          runbook: "docs/operating/troubleshooting.md, section Failing snapshots: `dynamo-ray status` shows the error."
      - alert: DynamoSyncLags
        # The age falls with each fsync, so the window bridges those.
        expr: max_over_time(dynamo_unsynced_age_seconds[2m]) > 2 * dynamo_sync_interval_seconds + 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A power loss would cost {{ $labels.member }} of cluster {{ $labels.cluster }} up to {{ $value }} s of acknowledged writes"
          runbook: "docs/operating/running.md, section Durability: write less, use a faster disk, or choose durability `synced`."
      - alert: DynamoRequestsSlow
        expr: histogram_quantile(0.99, sum without (member, role) (rate(dynamo_request_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Cluster {{ $labels.cluster }}: the p99 latency of {{ $labels.op }} requests is {{ $value | humanizeDuration }}"
          runbook: "docs/operating/troubleshooting.md, section Slow members: check whether one node or its disk is slow, or all members are busy. `dynamo-ray activity` shows who calls, and the slow calls."
      - alert: DynamoDegraded
        expr: dynamo_healthy == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Cluster {{ $labels.cluster }} is not healthy, so no node may be taken down"
          runbook: "docs/operating/monitoring.md, section Health: `dynamo-ray status` shows the reasons and the time left."
      - alert: DynamoMemberAway
        expr: dynamo_member_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} does not answer: it is down, paused, or lacks CPU time"
          runbook: "docs/operating/troubleshooting.md, section Warnings of status: `dynamo-ray status` shows the cause, if it is known on the member's machine."
      - alert: DynamoMemberSlow
        # Hedging hides a slow member from the rules on latency. The window bridges short gaps.
        expr: max_over_time(dynamo_member_slow[2m]) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} is much slower than the other members (cause: {{ $labels.cause }})"
          runbook: "docs/operating/troubleshooting.md, section Slow members: `dynamo-ray status` says what to check."
      - alert: DynamoMemberRestarts
        expr: resets(dynamo_loop_busy_seconds_total[1h]) > 3
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} has restarted {{ $value }} times within an hour"
          runbook: "docs/operating/running.md, section Ports and logs: the member's log in Ray's directory shows why it exited."
      - alert: DynamoHintsStay
        expr: >-
          sum without (member, role) (dynamo_hints) > 0
          and ignoring (member, role) label_replace(dynamo_member_up == 1, "owner", "$1", "member", "(.*)")
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} hints are pending for {{ $labels.owner }} of cluster {{ $labels.cluster }}, although that node is up"
          runbook: "docs/operating/troubleshooting.md, section Warnings of status."
      - alert: DynamoDoubtStays
        expr: dynamo_doubted_partitions > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} has {{ $value }} partitions that may be incomplete"
          runbook: "docs/operating/troubleshooting.md, section Damaged disks: the node rebuilds them from their other owners, which must be up."
      - alert: DynamoCopiesNotCompared
        # A node reports no age before it has made all comparisons once.
        expr: >-
          dynamo_owned_partitions and dynamo_owned_partitions offset 1h
          unless last_over_time(dynamo_repair_age_seconds[1h]) <= 3600
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} has not compared all copies for over an hour"
          runbook: "docs/operating/troubleshooting.md, section Replica repair."
      - alert: DynamoMemberBusy
        expr: rate(dynamo_loop_busy_seconds_total[5m]) - rate(dynamo_loop_starved_seconds_total[5m]) > 0.8
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} is busy for {{ $value | humanizePercentage }} of the time"
          runbook: "docs/operating/nodes.md, section Storage nodes: start those that are down, or else add nodes; for a coordinator see section Coordinators."
      - alert: DynamoMemberStarved
        expr: rate(dynamo_loop_starved_seconds_total[5m]) > 0.3
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} waits for a processor for {{ $value | humanizePercentage }} of the time"
          runbook: "docs/reference/ray.md, section Beside other work: programs outside Ray use the CPU, or `RAY_worker_niceness=0` gives tasks the members' priority."
      - alert: DynamoNoRoomForNewData
        expr: dynamo_disk_free_bytes < dynamo_disk_reserve_bytes or dynamo_memory_used_bytes >= dynamo_memory_bound_bytes
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} refuses new data because its memory or disk is full"
          runbook: "docs/operating/troubleshooting.md, section Memory is full: `dynamo-ray status` shows how much to free, and `dynamo-ray usage` which keys take it."
      - alert: DynamoNodeReadOnly
        # A node whose appends fail may be up again between them, so count its refusals.
        expr: >-
          increase(dynamo_node_refused_total{reason="read_only"}[5m]) > 0
          unless ignoring (reason) dynamo_disk_free_bytes < dynamo_disk_reserve_bytes
        for: 10m  # longer than the `increase` window, so that one failed append does not alert
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} refuses writes although its disk has free space"
          runbook: "docs/operating/troubleshooting.md, section A disk is full: `dynamo-ray status` shows whether to free more space or to check the disk."
      - alert: DynamoDiskFullSoon
        expr: predict_linear(dynamo_disk_free_bytes[1h], 4 * 3600) < dynamo_disk_reserve_bytes
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.member }} of cluster {{ $labels.cluster }} will be full within four hours"
          runbook: "docs/operating/troubleshooting.md, section A disk is full."
      - alert: DynamoMemoryNearlyFull
        expr: dynamo_memory_used_bytes > 0.8 * dynamo_memory_bound_bytes
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} of cluster {{ $labels.cluster }} has more than 80 % of its memory in use"
          runbook: "docs/operating/troubleshooting.md, section Memory is full: nothing is evicted, and `dynamo-ray status` says how to make room. `dynamo-ray usage` shows what takes it."
      - alert: DynamoMemoryFullSoon
        expr: predict_linear(dynamo_memory_used_bytes[10m], 3600) > dynamo_memory_bound_bytes and dynamo_memory_used_bytes > 0.5 * dynamo_memory_bound_bytes
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The memory of {{ $labels.member }} of cluster {{ $labels.cluster }} will be full within an hour"
          runbook: "docs/operating/troubleshooting.md, section Memory is full: nothing is evicted, and `dynamo-ray status` says how to make room. `dynamo-ray usage` shows what takes it."
      - alert: DynamoTombstonesWait
        expr: dynamo_tombstones_waiting * ignoring (nodes, command) group_left min without (member, role) (dynamo_memory_left_seconds)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Deleted keys of cluster {{ $labels.cluster }} wait for {{ $labels.nodes }}, and the memory lasts {{ $value | humanizeDuration }}; start what is down, or if it is lost, run `{{ $labels.command }}`"
          runbook: "docs/operating/nodes.md, section Long outages: `dynamo-ray status` says which writes that command can lose."
      - alert: DynamoClockDiffers
        expr: max without (member, role) (abs(dynamo_clock_offset_seconds)) > 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The clock of machine {{ $labels.machine }} differs from the time of cluster {{ $labels.cluster }} by {{ $value | humanizeDuration }}"
          runbook: "docs/operating/troubleshooting.md, section Wrong clocks: check the machine's time service (NTP)."
      - alert: DynamoCertificateEnds
        expr: dynamo_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of {{ $labels.member }} of cluster {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          runbook: "docs/operating/security.md, section Renewal."
      - alert: DynamoRedisPortProblem
        expr: dynamo_redis_problems > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The Redis port of cluster {{ $labels.cluster }} is not served as configured"
          runbook: "docs/reference/messages.md, section Redis port: `dynamo-ray redis` shows the cause."
      - alert: DynamoVersionsDiffer
        expr: count without (version) (count without (member, role, python, ray, lane) (dynamo_build_info)) > 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The members of cluster {{ $labels.cluster }} run {{ $value }} different releases; finish the upgrade"
          runbook: "docs/reference/messages.md, section Upgrades."
