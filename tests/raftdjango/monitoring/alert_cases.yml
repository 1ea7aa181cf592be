# Cases for `promtool test rules`. Each lists all alerts that fire, so it also shows which do not.
rule_files: [../../../raftdjango/monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster with one election, a restart and a few slow writes
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x15 0 1x13 }
      - { series: 'up{job="other",instance="z"}', values: 0x30 }
      - { series: 'raftdjango_health{job="raftdjango",instance="a",group="g",state="healthy"}', values: 1x25 0x2 1x2 }
      - { series: 'raftdjango_health{job="raftdjango",instance="a",group="g",state="degraded"}', values: 0x25 1x2 0x2 }
      - { series: 'raftdjango_ready{job="raftdjango",instance="a",group="g"}', values: 1x28 0 0 }
      - { series: 'raftdjango_elections_total{job="raftdjango",instance="a",group="g"}', values: 9x20 0 1x8 }
      - { series: 'raftdjango_last_backup_timestamp_seconds{job="raftdjango",instance="a",group="g"}', values: -86400x30 }
      - { series: 'raftdjango_certificate_seconds_left{job="raftdjango",instance="a"}', values: 2000000x30 }
      - { series: 'raftdjango_lock_timeouts_total{job="raftdjango",instance="a",group="g"}', values: 3x30 }
      - { series: 'raftdjango_conflicts_total{job="raftdjango",instance="a",group="g",cause="deferred"}', values: 0+1x30 }
      - { series: 'raftdjango_commit_duration_seconds_bucket{job="raftdjango",instance="a",group="g",le="0.5"}', values: 0+95x30 }
      - { series: 'raftdjango_commit_duration_seconds_bucket{job="raftdjango",instance="a",group="g",le="1.0"}', values: 0+100x30 }
      - { series: 'raftdjango_commit_duration_seconds_bucket{job="raftdjango",instance="a",group="g",le="+Inf"}', values: 0+100x30 }
    promql_expr_test:
      - { expr: &firing 'count by (alertname, instance, member) (ALERTS{alertstate="firing"})', eval_time: 30m }

  - name: node a is cut off, and b goes on
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x120 }
      - { series: 'raftdjango_health{job="raftdjango",instance="a",group="g",state="degraded"}', values: 0x15 }
      - { series: 'raftdjango_health{job="raftdjango",instance="a",group="g",state="read-only"}', values: 1x15 }
      - { series: 'raftdjango_health{job="raftdjango",instance="b",group="g",state="degraded"}', values: 1x15 }
      - { series: 'raftdjango_has_leader{job="raftdjango",instance="a",group="g"}', values: 0x15 }
      - { series: 'raftdjango_has_leader{job="raftdjango",instance="b",group="g"}', values: 1x15 }
      - { series: 'raftdjango_member_state{job="raftdjango",instance="a",group="g",member="n2",state="down"}', values: 1x15 }
      - { series: 'raftdjango_member_state{job="raftdjango",instance="b",group="g",member="n1",state="down"}', values: 1x15 }
      - { series: 'raftdjango_member_state{job="raftdjango",instance="b",group="g",member="n2",state="down"}', values: 0x15 }
      - { series: 'raftdjango_ready{job="raftdjango",instance="a",group="g"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoDegraded"}' }
          - { value: 1, labels: '{alertname="RaftdjangoMemberDown",member="n1"}' }
          - { value: 1, labels: '{alertname="RaftdjangoNotReady",instance="a"}' }
    alert_rule_test:
      - alertname: RaftdjangoMemberDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { job: raftdjango, group: g, member: n1, severity: warning }
            exp_annotations: { summary: n1 is down or unreachable. }

  - name: the majority is lost, and then the last node
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x9 0x10 }
      - { series: 'up{job="raftdjango",instance="b"}', values: 0x20 }
      - { series: 'raftdjango_health{job="raftdjango",instance="a",group="g",state="healthy"}', values: 0x9 stale }
      - { series: 'raftdjango_health{job="raftdjango",instance="a",group="g",state="read-only"}', values: 1x9 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoNoWrites"}' }
          - { value: 1, labels: '{alertname="RaftdjangoNotScraped",instance="b"}' }
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoNoRaftnodeAnswers"}' }
          - { value: 1, labels: '{alertname="RaftdjangoNotScraped",instance="b"}' }

  - name: troubles of single nodes
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x120 }
      - { series: 'raftdjango_member_state{job="raftdjango",instance="a",group="g",member="n3",state="behind"}', values: 1x10 }
      - { series: 'raftdjango_differs{job="raftdjango",instance="a",group="g"}', values: 1x10 }
      - { series: 'raftdjango_damage{job="raftdjango",instance="a",group="g"}', values: 1x10 }
      - { series: 'raftdjango_healed{job="raftdjango",instance="b",group="g"}', values: 0x4 1x80 }
      - { series: 'raftdjango_disk_low{job="raftdjango",instance="a",group="g"}', values: 1x10 }
      - { series: 'raftdjango_certificate_seconds_left{job="raftdjango",instance="a"}', values: 1000000x10 }
      - { series: 'raftdjango_last_backup_timestamp_seconds{job="raftdjango",instance="a",group="g"}', values: -200000x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoMemberBehind",member="n3"}' }
          - { value: 1, labels: '{alertname="RaftdjangoDatabaseDiffers",instance="a"}' }
          - { value: 1, labels: '{alertname="RaftdjangoFilesDamaged",instance="a"}' }
          - { value: 1, labels: '{alertname="RaftdjangoFilesDamaged",instance="b"}' }
          - { value: 1, labels: '{alertname="RaftdjangoDiskLow",instance="a"}' }
          - { value: 1, labels: '{alertname="RaftdjangoCertificateExpires",instance="a"}' }
          - { value: 1, labels: '{alertname="RaftdjangoBackupOld"}' }
      # The alert about a healed node ends after an hour.
      - { expr: *firing, eval_time: 70m }

  - name: problems of the site, of which a brief restart is not reported
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x60 }
      - { series: 'raftdjango_checked_machines{job="raftdjango",instance="a"}', values: 3x20 0x40 }
      - { series: 'raftdjango_site_problems{job="raftdjango",instance="a",code="web_server",member="n2"}', values: 1x5 stale }
      - { series: 'raftdjango_site_problems{job="raftdjango",instance="b",code="web_server",member="n2"}', values: 1x5 stale }
      - { series: 'raftdjango_site_problems{job="raftdjango",instance="a",code="web_server",member="n3"}', values: _x4 1 1 stale }
      - { series: 'raftdjango_site_problems{job="raftdjango",instance="a",code="overdue_backup"}', values: 1x20 }
      - { series: 'raftdjango_last_backup_timestamp_seconds{job="raftdjango",instance="a",group="g"}', values: _x10 -93600x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoSiteProblem",member="n2"}' }
          - { value: 1, labels: '{alertname="RaftdjangoBackupOld"}' }
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoSiteNotChecked"}' }
    alert_rule_test:
      - alertname: RaftdjangoBackupOld
        eval_time: 15m
        exp_alerts:
          - exp_labels: { job: raftdjango, group: g, severity: warning }
            exp_annotations: { summary: The daily backup of database g is overdue. }

  - name: slow writes
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x120 }
      - { series: 'raftdjango_elections_total{job="raftdjango",instance="a",group="g"}', values: 0+1x20 }
      - { series: 'raftdjango_lock_timeouts_total{job="raftdjango",instance="a",group="g"}', values: 0x15 1x5 }
      - { series: 'raftdjango_conflicts_total{job="raftdjango",instance="a",group="g",cause="deferred"}', values: 0+5x20 }
      - { series: 'raftdjango_conflicts_total{job="raftdjango",instance="b",group="g",cause="no_mode"}', values: 0+5x20 }
      - { series: 'raftdjango_commit_duration_seconds_bucket{job="raftdjango",instance="a",group="g",le="0.5"}', values: 0+80x20 }
      - { series: 'raftdjango_commit_duration_seconds_bucket{job="raftdjango",instance="a",group="g",le="1.0"}', values: 0+100x20 }
      - { series: 'raftdjango_commit_duration_seconds_bucket{job="raftdjango",instance="a",group="g",le="+Inf"}', values: 0+100x20 }
      - { series: 'raftdjango_lock_wait_seconds_bucket{job="raftdjango",instance="a",group="g",le="1.0"}', values: 0+80x20 }
      - { series: 'raftdjango_lock_wait_seconds_bucket{job="raftdjango",instance="a",group="g",le="2.5"}', values: 0+100x20 }
      - { series: 'raftdjango_lock_wait_seconds_bucket{job="raftdjango",instance="a",group="g",le="+Inf"}', values: 0+100x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoFrequentElections"}' }
          - { value: 1, labels: '{alertname="RaftdjangoSlowCommits"}' }
          - { value: 1, labels: '{alertname="RaftdjangoLongLockWaits"}' }
          - { value: 1, labels: '{alertname="RaftdjangoLockTimeouts"}' }
          - { value: 1, labels: '{alertname="RaftdjangoManyConflicts"}' }

  - name: one replica catches up, and later one stays behind
    interval: 1m
    input_series:
      - { series: 'up{job="raftdjango",instance="a"}', values: 1x120 }
      - { series: 'raftdjango_replicas_behind{job="raftdjango",instance="a",group="g"}', values: 1x10 0x4 1x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 20m }
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoReplicasBehind"}' }

  - name: the job has no targets or the wrong name
    interval: 1m
    input_series:
      - { series: 'up{job="other",instance="z"}', values: 1x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { value: 1, labels: '{alertname="RaftdjangoNoTargets"}' }
