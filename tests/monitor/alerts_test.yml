# Cases for `promtool test rules`, which test_alerts.py runs.
tests:
  - name: a node is killed and comes back, and a few requests fail
    interval: 15s
    input_series:
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="ok"}', values: '0+1000x80'}
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="failed"}', values: '0x20 1x60'}
      - {series: 'dynamo_member_up{cluster="c",member="n2"}', values: '1x20 0x4 1x56'}
      - {series: 'dynamo_hints{cluster="c",member="n1",owner="n2"}', values: '0x20 9x10 0x50'}
      - {series: 'dynamo_partitions_without_quorum{cluster="c"}', values: '0x80'}
      - {series: 'dynamo_build_info{cluster="c",member="n1",version="1"}', values: '1x80'}
      - {series: 'dynamo_loop_busy_seconds_total{cluster="c",member="n2"}', values: '0+3x20 _x4 0+3x56'}
    alert_rule_test:
      - {eval_time: 6m, alertname: DynamoMemberAway, exp_alerts: []}
      - {eval_time: 10m, alertname: DynamoMemberAway, exp_alerts: []}
      - {eval_time: 15m, alertname: DynamoRequestsFail, exp_alerts: []}
      - {eval_time: 18m, alertname: DynamoHintsStay, exp_alerts: []}
      - {eval_time: 18m, alertname: DynamoNobodyAnswers, exp_alerts: []}
      - {eval_time: 18m, alertname: DynamoPartitionsWithoutQuorum, exp_alerts: []}
      - {eval_time: 18m, alertname: DynamoVersionsDiffer, exp_alerts: []}
      - {eval_time: 18m, alertname: DynamoMemberRestarts, exp_alerts: []}
  - name: for half a minute many requests fail
    interval: 15s
    input_series:
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="ok"}', values: '0+1000x80'}
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="failed"}', values: '0x20 200 400 400x58'}
    alert_rule_test:
      - {eval_time: 7m, alertname: DynamoRequestsFail, exp_alerts: []}
      - {eval_time: 8m, alertname: DynamoRequestsFail, exp_alerts: []}
      - {eval_time: 10m, alertname: DynamoRequestsFail, exp_alerts: []}
  - name: at night one of a few requests fails
    interval: 15s
    input_series:
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="ok"}', values: '0+1x80'}
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="failed"}', values: '0x20 1x60'}
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="refused"}', values: '0x20 2x60'}
    alert_rule_test:
      - {eval_time: 8m, alertname: DynamoRequestsFail, exp_alerts: []}
  - name: two nodes of three are lost, and requests fail
    interval: 15s
    input_series:
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="ok"}', values: '0+1000x80'}
      - {series: 'dynamo_operations_total{cluster="c",member="c1",op="get",outcome="unknown"}', values: '0x20 0+5x60'}
      - {series: 'dynamo_partitions_without_quorum{cluster="c"}', values: '0x20 4x60'}
      - {series: 'dynamo_member_up{cluster="c",member="n2"}', values: '1x20 0x60'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DynamoRequestsFail
        exp_alerts: []
      - eval_time: 15m
        alertname: DynamoRequestsFail
        exp_alerts:
          - exp_labels: {cluster: c, severity: page}
            exp_annotations:
              summary: "Cluster c: 0.4975% of operations fail or are refused"
              runbook: "docs/operating/troubleshooting.md, section Warnings of status: `dynamo-ray status` shows which members are down, and the impact. `dynamo-ray activity` shows who calls."
      - eval_time: 8m
        alertname: DynamoPartitionsWithoutQuorum
        exp_alerts:
          - exp_labels: {cluster: c, severity: page}
            exp_annotations:
              summary: "Cluster c: 4 partitions have too few owners up for a read quorum"
              runbook: "docs/operating/troubleshooting.md, section Warnings of status: start the nodes that are down. If a node is permanently lost, see docs/operating/nodes.md."
      - eval_time: 15m
        alertname: DynamoMemberAway
        exp_alerts:
          - exp_labels: {cluster: c, member: n2, severity: ticket}
            exp_annotations:
              summary: "n2 of cluster c does not answer: it is down, paused, or lacks CPU time"
              runbook: "docs/operating/troubleshooting.md, section Warnings of status: `dynamo-ray status` shows the cause, if it is known on the member's machine."
  - name: the metrics of one cluster stop while those of another continue
    interval: 15s
    input_series:
      - {series: 'dynamo_member_up{cluster="c",member="n1"}', values: '1x20 stale _x60'}
      - {series: 'dynamo_member_up{cluster="d",member="n1"}', values: '1x80'}
    alert_rule_test:
      - {eval_time: 5m, alertname: DynamoNobodyAnswers, exp_alerts: []}
      - eval_time: 15m
        alertname: DynamoNobodyAnswers
        exp_alerts:
          - exp_labels: {cluster: c, severity: page}
            exp_annotations:
              summary: "No metrics received from cluster c: `dynamo-ray metrics` is not running, cannot reach any member, or has a revoked token"
              runbook: "docs/reference/messages.md, section Metrics: check /healthz first, then `dynamo-ray status`."
  - name: one coordinator stops, and later the other
    interval: 15s
    input_series:
      - {series: 'dynamo_member_up{cluster="c",member="c1",role="coordinator"}', values: '0x80'}
      - {series: 'dynamo_member_up{cluster="c",member="c2",role="coordinator"}', values: '1x40 0x40'}
      - {series: 'dynamo_member_up{cluster="c",member="n1",role="node"}', values: '1x80'}
    alert_rule_test:
      - {eval_time: 9m, alertname: DynamoCoordinatorsDown, exp_alerts: []}
      - eval_time: 15m
        alertname: DynamoCoordinatorsDown
        exp_alerts:
          - exp_labels: {cluster: c, severity: page}
            exp_annotations:
              summary: "All coordinators of cluster c are down"
              runbook: "docs/operating/troubleshooting.md, section Warnings of status: `dynamo-ray status` shows the cause, if it is known on the member's machine."
  - name: no metrics were ever scraped
    interval: 15s
    input_series: []
    alert_rule_test:
      - eval_time: 15m
        alertname: DynamoNobodyAnswers
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "No metrics received: `dynamo-ray metrics` is not running, cannot reach any member, or has a revoked token"
              runbook: "docs/reference/messages.md, section Metrics: check /healthz first, then `dynamo-ray status`."
  - name: alerts that are not urgent
    interval: 1m
    input_series:
      - {series: 'dynamo_hints{cluster="c",member="n1",owner="n2"}', values: '9x200'}
      - {series: 'dynamo_member_up{cluster="c",member="n2"}', values: '1x200'}
      - {series: 'dynamo_disk_free_bytes{cluster="c",member="n1"}', values: '1000000-5000x200'}
      - {series: 'dynamo_disk_reserve_bytes{cluster="c",member="n1"}', values: '1000x200'}
      - {series: 'dynamo_build_info{cluster="c",member="n1",version="1"}', values: '1x200'}
      - {series: 'dynamo_build_info{cluster="c",member="n2",version="2"}', values: '1x200'}
      - {series: 'dynamo_loop_busy_seconds_total{cluster="c",member="n1"}', values: '0+57x200'}
      - {series: 'dynamo_loop_starved_seconds_total{cluster="c",member="n1"}', values: '0x200'}
      - {series: 'dynamo_loop_busy_seconds_total{cluster="c",member="n2"}', values: '0+57x200'}
      - {series: 'dynamo_loop_starved_seconds_total{cluster="c",member="n2"}', values: '0+30x200'}
    alert_rule_test:
      - eval_time: 30m
        alertname: DynamoMemberBusy
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: ticket}
            exp_annotations:
              summary: "n1 of cluster c is busy for 95% of the time"
              runbook: "docs/operating/nodes.md, section Storage nodes: start those that are down, or else add nodes; for a coordinator see section Coordinators."
      - eval_time: 30m
        alertname: DynamoMemberStarved
        exp_alerts:
          - exp_labels: {cluster: c, member: n2, severity: ticket}
            exp_annotations:
              summary: "n2 of cluster c waits for a processor for 50% of the time"
              runbook: "docs/reference/ray.md, section Beside other work: programs outside Ray use the CPU, or `RAY_worker_niceness=0` gives tasks the members' priority."
      - eval_time: 30m
        alertname: DynamoHintsStay
        exp_alerts:
          - exp_labels: {cluster: c, owner: n2, severity: ticket}
            exp_annotations:
              summary: "9 hints are pending for n2 of cluster c, although that node is up"
              runbook: "docs/operating/troubleshooting.md, section Warnings of status."
      - eval_time: 100m
        alertname: DynamoDiskFullSoon
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: ticket}
            exp_annotations:
              summary: "The disk of n1 of cluster c will be full within four hours"
              runbook: "docs/operating/troubleshooting.md, section A disk is full."
      - eval_time: 100m
        alertname: DynamoVersionsDiffer
        exp_alerts:
          - exp_labels: {cluster: c, severity: ticket}
            exp_annotations:
              summary: "The members of cluster c run 2 different releases; finish the upgrade"
              runbook: "docs/reference/messages.md, section Upgrades."
  - name: the clock of m2, with two members, falls behind
    interval: 1m
    input_series:
      - {series: 'dynamo_clock_offset_seconds{cluster="c",member="n1",machine="m1"}', values: '0x10'}
      - {series: 'dynamo_clock_offset_seconds{cluster="c",member="n2",machine="m2"}', values: '0x4 -90x5'}
      - {series: 'dynamo_clock_offset_seconds{cluster="c",member="c2",machine="m2"}', values: '0x4 -90x5'}
    alert_rule_test:
      - {eval_time: 4m, alertname: DynamoClockDiffers, exp_alerts: []}
      - eval_time: 8m
        alertname: DynamoClockDiffers
        exp_alerts:
          - exp_labels: {cluster: c, machine: m2, severity: ticket}
            exp_annotations:
              summary: "The clock of machine m2 differs from the time of cluster c by 1m 30s"
              runbook: "docs/operating/troubleshooting.md, section Wrong clocks: check the machine's time service (NTP)."
  - name: the disk of n2 stays slow, with a gap, while n3 stalls only for three minutes
    interval: 1m
    input_series:
      - {series: 'dynamo_member_slow{cluster="c",member="n2",cause="disk"}', values: '1x4 stale 1x9'}
      - {series: 'dynamo_member_slow{cluster="c",member="n3",cause="stalls"}', values: '1x3 stale'}
    alert_rule_test:
      - eval_time: 12m
        alertname: DynamoMemberSlow
        exp_alerts:
          - exp_labels: {cluster: c, member: n2, cause: disk, severity: ticket}
            exp_annotations:
              summary: "n2 of cluster c is much slower than the other members (cause: disk)"
              runbook: "docs/operating/troubleshooting.md, section Slow members: `dynamo-ray status` says what to check."
  - name: tombstones wait for n3 from the tenth minute
    interval: 1m
    input_series:
      - {series: 'dynamo_tombstones_waiting{cluster="c",nodes="n3",command="replace n3"}', values: '_x10 1x10'}
      - {series: 'dynamo_memory_left_seconds{cluster="c",member="n1"}', values: '7200x20'}
      - {series: 'dynamo_memory_left_seconds{cluster="c",member="n2"}', values: '9000x20'}
    alert_rule_test:
      - {eval_time: 12m, alertname: DynamoTombstonesWait, exp_alerts: []}
      - eval_time: 17m
        alertname: DynamoTombstonesWait
        exp_alerts:
          - exp_labels: {cluster: c, nodes: n3, command: replace n3, severity: ticket}
            exp_annotations:
              summary: "Deleted keys of cluster c wait for n3, and the memory lasts 2h 0m 0s; start what is down, or if it is lost, run `replace n3`"
              runbook: "docs/operating/nodes.md, section Long outages: `dynamo-ray status` says which writes that command can lose."
  - name: a cache fills the memory of n1 in 25 minutes, while that of n2 levels off
    interval: 15s
    input_series:
      - {series: 'dynamo_memory_used_bytes{cluster="c",member="n1"}', values: '0+10x100'}
      - {series: 'dynamo_memory_used_bytes{cluster="c",member="n2"}', values: '0+10x40 400x60'}
      - {series: 'dynamo_memory_bound_bytes{cluster="c",member="n1"}', values: '1000x100'}
      - {series: 'dynamo_memory_bound_bytes{cluster="c",member="n2"}', values: '1000x100'}
    alert_rule_test:
      - eval_time: 15m
        alertname: DynamoMemoryFullSoon
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: ticket}
            exp_annotations:
              summary: "The memory of n1 of cluster c will be full within an hour"
              runbook: "docs/operating/troubleshooting.md, section Memory is full: nothing is evicted, and `dynamo-ray status` says how to make room. `dynamo-ray usage` shows what takes it."
      - eval_time: 22m
        alertname: DynamoMemoryNearlyFull
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: ticket}
            exp_annotations:
              summary: "n1 of cluster c has more than 80 % of its memory in use"
              runbook: "docs/operating/troubleshooting.md, section Memory is full: nothing is evicted, and `dynamo-ray status` says how to make room. `dynamo-ray usage` shows what takes it."
  - name: the comparisons of n1 fail, n2 has not compared for long, n3 is well, n4 has just joined
    interval: 1m
    input_series:
      - {series: 'dynamo_owned_partitions{cluster="c",member="n1"}', values: '8x100'}
      - {series: 'dynamo_owned_partitions{cluster="c",member="n2"}', values: '8x100'}
      - {series: 'dynamo_owned_partitions{cluster="c",member="n3"}', values: '8x100'}
      - {series: 'dynamo_owned_partitions{cluster="c",member="n4"}', values: '_x60 8x40'}
      - {series: 'dynamo_repair_age_seconds{cluster="c",member="n1"}', values: '30x5 stale'}
      - {series: 'dynamo_repair_age_seconds{cluster="c",member="n2"}', values: '0+60x100'}
      - {series: 'dynamo_repair_age_seconds{cluster="c",member="n3"}', values: '30x100'}
    alert_rule_test:
      - {eval_time: 50m, alertname: DynamoCopiesNotCompared, exp_alerts: []}
      - eval_time: 90m
        alertname: DynamoCopiesNotCompared
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: ticket}
            exp_annotations:
              summary: "n1 of cluster c has not compared all copies for over an hour"
              runbook: "docs/operating/troubleshooting.md, section Replica repair."
          - exp_labels: {cluster: c, member: n2, severity: ticket}
            exp_annotations:
              summary: "n2 of cluster c has not compared all copies for over an hour"
              runbook: "docs/operating/troubleshooting.md, section Replica repair."
  - name: the appends of n1 keep failing, the disk of n2 is full, one append of n3 fails
    interval: 1m
    input_series:
      - {series: 'dynamo_node_refused_total{cluster="c",member="n1",reason="read_only"}', values: '0+5x20'}
      - {series: 'dynamo_node_refused_total{cluster="c",member="n2",reason="read_only"}', values: '0+5x20'}
      - {series: 'dynamo_node_refused_total{cluster="c",member="n3",reason="read_only"}', values: '0x4 5x15'}
      - {series: 'dynamo_disk_free_bytes{cluster="c",member="n1"}', values: '900x20'}
      - {series: 'dynamo_disk_free_bytes{cluster="c",member="n2"}', values: '50x20'}
      - {series: 'dynamo_disk_reserve_bytes{cluster="c",member="n1"}', values: '100x20'}
      - {series: 'dynamo_disk_reserve_bytes{cluster="c",member="n2"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 16m
        alertname: DynamoNodeReadOnly
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, reason: read_only, severity: ticket}
            exp_annotations:
              summary: "n1 of cluster c refuses writes although its disk has free space"
              runbook: "docs/operating/troubleshooting.md, section A disk is full: `dynamo-ray status` shows whether to free more space or to check the disk."
  - name: cluster c stays degraded, cluster d recovers
    interval: 1m
    input_series:
      - {series: 'dynamo_healthy{cluster="c"}', values: '0x20'}
      - {series: 'dynamo_healthy{cluster="d"}', values: '0x10 1x10'}
    alert_rule_test:
      - eval_time: 16m
        alertname: DynamoDegraded
        exp_alerts:
          - exp_labels: {cluster: c, severity: ticket}
            exp_annotations:
              summary: "Cluster c is not healthy, so no node may be taken down"
              runbook: "docs/operating/monitoring.md, section Health: `dynamo-ray status` shows the reasons and the time left."
  - name: the fsyncs of n1 lag, those of n2 did once, and n3 has a long interval
    interval: 1m
    input_series:
      - {series: 'dynamo_unsynced_age_seconds{cluster="c",member="n1"}', values: '8 0 8 0 8 0 8 0'}
      - {series: 'dynamo_unsynced_age_seconds{cluster="c",member="n2"}', values: '8 1x7'}
      - {series: 'dynamo_unsynced_age_seconds{cluster="c",member="n3"}', values: '8x8'}
      - {series: 'dynamo_sync_interval_seconds{cluster="c",member="n1"}', values: '1x8'}
      - {series: 'dynamo_sync_interval_seconds{cluster="c",member="n2"}', values: '1x8'}
      - {series: 'dynamo_sync_interval_seconds{cluster="c",member="n3"}', values: '10x8'}
    alert_rule_test:
      - eval_time: 7m
        alertname: DynamoSyncLags
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: ticket}
            exp_annotations:
              summary: "A power loss would cost n1 of cluster c up to 8 s of acknowledged writes"
              runbook: "docs/operating/running.md, section Durability: write less, use a faster disk, or choose durability `synced`."
  - name: n1 loses its files, and the snapshots of n2 fail
    interval: 1m
    input_series:
      - {series: 'dynamo_files_lost{cluster="c",member="n1"}', values: '0 1x9'}
      - {series: 'dynamo_files_lost{cluster="c",member="n2"}', values: '0x10'}
      - {series: 'dynamo_snapshots_failing{cluster="c",member="n2",log="exact"}', values: '0 1x9'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DynamoFilesLost
        exp_alerts:
          - exp_labels: {cluster: c, member: n1, severity: page}
            exp_annotations:
              summary: "Files of n1 of cluster c are gone, so a restart would lose its data"
              runbook: "docs/operating/troubleshooting.md, section Lost files: stop no node, and run `dynamo-ray backup create` now."
      - eval_time: 4m
        alertname: DynamoSnapshotsFail
        exp_alerts:
          - exp_labels: {cluster: c, member: n2, log: exact, severity: ticket}
            exp_annotations:
              summary: "The snapshots of n2 of cluster c keep failing, so its log grows"
              runbook: "docs/operating/troubleshooting.md, section Failing snapshots: `dynamo-ray status` shows the error."
