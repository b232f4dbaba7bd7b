# promtool test rules palisade.test.yml
rule_files: [palisade.rules.yml]
evaluation_interval: 10s
tests:
  - name: a healthy host raises nothing
    interval: 10s
    input_series:
      - { series: 'up{job="palisade",instance="a"}', values: '1x120' }
      - { series: 'palisade_admitted{instance="a"}', values: '1x120' }
      - { series: 'palisade_quorate{instance="a"}', values: '1x120' }
      - { series: 'palisade_quorum_margin{instance="a"}', values: '1x120' }
      - { series: 'palisade_host_state{instance="a",host="b",state="member"}', values: '1x120' }
      - { series: 'palisade_fence_path_failed{instance="a",device="bmc-b",fences="b"}', values: '0x120' }
      - { series: 'palisade_fence_path_proven_seconds{instance="a",device="bmc-b",fences="b"}', values: '30x120' }
      - { series: 'palisade_witness_proven_seconds{instance="a"}', values: '0.3x120' }
      - { series: 'palisade_not_armed{instance="a"}', values: '0x120' }
      - { series: 'palisade_journal_ok{instance="a"}', values: '1x120' }
      - { series: 'palisade_probe_verdict{instance="a",probe="gateway",level="l2",verdict="healthy"}', values: '1x120' }
      - { series: 'palisade_disarmed_seconds{instance="a"}', values: '0x120' }
      - { series: 'palisade_host_drained{instance="a",host="b"}', values: '0x120' }
      - { series: 'palisade_host_maintenance{instance="a",host="b"}', values: '0x120' }
      - { series: 'palisade_orders_refused_total{instance="a",reason="replayed"}', values: '3x120' }
      - { series: 'palisade_host_maintenance_overdue{instance="a",host="b"}', values: '0x120' }
      - { series: 'palisade_running_out{instance="a"}', values: '0x120' }
      - { series: 'palisade_readiness_score{instance="a"}', values: '100x120' }
      - { series: 'palisade_recovery_seconds_count{instance="a"}', values: '0x120' }
      - { series: 'palisade_recovery_seconds_sum{instance="a"}', values: '0x120' }
      - { series: 'palisade_telemetry_connected{instance="a"}', values: '1x120' }
      - { series: 'palisade_spool_events{instance="a"}', values: '3x120' }
      - { series: 'palisade_spool_lost_total{instance="a"}', values: '0x120' }
      - { series: 'palisade_spool_failing{instance="a"}', values: '0x120' }
    alert_rule_test:
      - { eval_time: 19m, alertname: PalisadeAgentUnseen }
      - { eval_time: 19m, alertname: PalisadeNotQuorate }
      - { eval_time: 19m, alertname: PalisadeQuorumMarginGone }
      - { eval_time: 19m, alertname: PalisadeHostFencing }
      - { eval_time: 19m, alertname: PalisadeFencePathFailed }
      - { eval_time: 19m, alertname: PalisadeFencePathOld }
      - { eval_time: 19m, alertname: PalisadeWitnessSilent }
      - { eval_time: 19m, alertname: PalisadeNotArmed }
      - { eval_time: 19m, alertname: PalisadeRestoreUnproven }
      - { eval_time: 19m, alertname: PalisadeBackupTrouble }
      - { eval_time: 19m, alertname: PalisadeJournalFailing }
      - { eval_time: 19m, alertname: PalisadeProbeFailed }
      - { eval_time: 19m, alertname: PalisadeDisarmed }
      - { eval_time: 19m, alertname: PalisadeHostDrained }
      - { eval_time: 19m, alertname: PalisadeHostInMaintenance }
      - { eval_time: 19m, alertname: PalisadeMaintenanceOverdue }
      - { eval_time: 19m, alertname: PalisadeOrderRefused }
      - { eval_time: 19m, alertname: PalisadeRunningOut }
      - { eval_time: 19m, alertname: PalisadeReadinessLow }
      - { eval_time: 19m, alertname: PalisadeRecoverySlow }
      - { eval_time: 19m, alertname: PalisadeTelemetrySpooling }
      - { eval_time: 19m, alertname: PalisadeTelemetryLost }
  - name: each trouble raises its alert, after its time
    interval: 10s
    input_series:
      - { series: 'up{job="palisade",instance="a"}', values: '0x120' }
      - { series: 'palisade_admitted{instance="a"}', values: '1x120' }
      - { series: 'palisade_quorate{instance="a"}', values: '0x120' }
      - { series: 'palisade_admitted{instance="c"}', values: '1x120' }
      - { series: 'palisade_quorate{instance="c"}', values: '1x120' }
      - { series: 'palisade_quorum_margin{instance="c"}', values: '0x120' }
      - { series: 'palisade_host_state{instance="a",host="b",state="fencing"}', values: '1x120' }
      - { series: 'palisade_host_state{instance="c",host="b",state="fencing"}', values: '1x120' }
      - { series: 'palisade_fence_path_failed{instance="a",device="bmc-b",fences="b"}', values: '1x120' }
      - { series: 'palisade_fence_path_proven_seconds{instance="a",device="bmc-b",fences="b"}', values: '3660x120' }
      - { series: 'palisade_witness_proven_seconds{instance="a"}', values: '45x120' }
      - { series: 'palisade_not_armed{instance="a"}', values: '1x120' }
      - { series: 'palisade_journal_ok{instance="a"}', values: '0x120' }
      - { series: 'palisade_probe_verdict{instance="a",probe="gateway",level="l2",verdict="failed"}', values: '1x120' }
      - { series: 'palisade_disarmed_seconds{instance="a"}', values: '1800x120' }
      - { series: 'palisade_host_drained{instance="a",host="b"}', values: '1x120' }
      - { series: 'palisade_host_maintenance{instance="a",host="c"}', values: '1x120' }
      - { series: 'palisade_orders_refused_total{instance="a",reason="replayed"}', values: '0x6 1x120' }
      - { series: 'palisade_host_maintenance_overdue{instance="a",host="c"}', values: '1x120' }
      - { series: 'palisade_running_out{instance="a"}', values: '1x120' }
      - { series: 'palisade_readiness_score{instance="a"}', values: '60x120' }
      - { series: 'palisade_recovery_seconds_count{instance="a"}', values: '0x90 1x30' }
      - { series: 'palisade_recovery_seconds_sum{instance="a"}', values: '0x90 90x30' }
      - { series: 'palisade_telemetry_connected{instance="a"}', values: '0x120' }
      - { series: 'palisade_spool_events{instance="a"}', values: '7x120' }
      - { series: 'palisade_spool_lost_total{instance="a"}', values: '0x90 5x30' }
      - { series: 'palisade_spool_failing{instance="a"}', values: '0x120' }
    alert_rule_test:
      - { eval_time: 1m, alertname: PalisadeAgentUnseen }
      - eval_time: 3m
        alertname: PalisadeAgentUnseen
        exp_alerts:
          - exp_labels: { severity: warning, job: palisade, instance: a }
            exp_annotations:
              summary: "The agent of a cannot be scraped."
              description: "The host may still be running. Run `palisade status` on another host."
      - eval_time: 1m
        alertname: PalisadeNotQuorate
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: "a has no quorum, so it cannot start workloads or fence hosts."
              description: "Run `palisade why` on that host to see which hosts are not voting for it."
      - { eval_time: 4m, alertname: PalisadeQuorumMarginGone }
      - eval_time: 6m
        alertname: PalisadeQuorumMarginGone
        exp_alerts:
          - exp_labels: { severity: warning, instance: c }
            exp_annotations: { summary: "c will lose quorum if one more host fails." }
      - eval_time: 2m
        alertname: PalisadeHostFencing
        exp_alerts:
          - exp_labels: { severity: critical, host: b, state: fencing }
            exp_annotations:
              summary: "b is not confirmed off (state: fencing), so its workloads cannot start elsewhere."
              description: "Run `palisade why b` to see what each fence device answered. If you are sure that the host is off, run `palisade confirm b`."
      - eval_time: 11m
        alertname: PalisadeFencePathFailed
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, device: bmc-b, fences: b }
            exp_annotations: { summary: "a cannot reach bmc-b, which fences b." }
      - eval_time: 1m
        alertname: PalisadeFencePathOld
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, device: bmc-b, fences: b }
            exp_annotations: { summary: "a has had no successful test of the fence device bmc-b for 1h 1m 0s." }
      - eval_time: 2m
        alertname: PalisadeWitnessSilent
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "The witness has not answered a for 45s." }
      - eval_time: 2m
        alertname: PalisadeNotArmed
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a is not ready to run all of its workloads. Run `palisade status` there to see why." }
      - eval_time: 1m
        alertname: PalisadeJournalFailing
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: "a cannot write its audit log, so it cannot fence other hosts. Check the disk of /var/lib/palisade." }
      - eval_time: 1m
        alertname: PalisadeProbeFailed
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, probe: gateway, level: l2, verdict: failed }
            exp_annotations: { summary: "The probe gateway has failed on a. Run `palisade status` there to see why." }
      - eval_time: 1m
        alertname: PalisadeDisarmed
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Automatic fencing is disarmed for another 30m 0s. If a host fails, its workloads will stay down. To resume fencing, run `palisade arm`."
      - { eval_time: 9m, alertname: PalisadeHostDrained }
      - eval_time: 11m
        alertname: PalisadeHostDrained
        exp_alerts:
          - exp_labels: { severity: info, host: b }
            exp_annotations: { summary: "b is drained and runs no workloads. To undo this, run `palisade host undrain b`." }
      - { eval_time: 9m, alertname: PalisadeHostInMaintenance }
      - eval_time: 11m
        alertname: PalisadeHostInMaintenance
        exp_alerts:
          - exp_labels: { severity: info, host: c }
            exp_annotations:
              summary: "c is in maintenance and will not be fenced or powered on. To end maintenance, run `palisade maintenance off c`."
      - { eval_time: 1m, alertname: PalisadeOrderRefused }
      - eval_time: 2m
        alertname: PalisadeOrderRefused
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, reason: replayed }
            exp_annotations:
              summary: "a rejected a signed command (replayed). Its audit log shows the command, if an operator signed it."
      - eval_time: 1m
        alertname: PalisadeMaintenanceOverdue
        exp_alerts:
          - exp_labels: { severity: warning, host: c }
            exp_annotations:
              summary: "c has been in maintenance for longer than planned. To end maintenance, run `palisade maintenance off c`."
      - eval_time: 11m
        alertname: PalisadeRunningOut
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: "a will run out of disk space or get too hot within two days, or its memory is failing. See /metrics/capacity on that host."
      - eval_time: 16m
        alertname: PalisadeReadinessLow
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "The readiness of a is only 60 of 100. The metric palisade_readiness_part shows what is missing." }
      - { eval_time: 14m, alertname: PalisadeRecoverySlow }
      - eval_time: 16m
        alertname: PalisadeRecoverySlow
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a needed 1m 30s to recover a workload." }
      - { eval_time: 9m, alertname: PalisadeTelemetrySpooling }
      - eval_time: 11m
        alertname: PalisadeTelemetrySpooling
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a cannot reach the telemetry broker, and is queueing 7 events until it can." }
      - { eval_time: 14m, alertname: PalisadeTelemetryLost }
      - eval_time: 16m
        alertname: PalisadeTelemetryLost
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "a dropped telemetry events, because its disk is full or failing. Its audit log still has them." }
  - name: clusters of one Prometheus are told apart
    interval: 10s
    input_series:
      - { series: 'up{job="palisade-kiel",instance="a"}', values: '0x120' }
      - { series: 'palisade_disarmed_seconds{job="palisade-kiel",instance="a"}', values: '60x120' }
      - { series: 'palisade_disarmed_seconds{job="palisade-bonn",instance="a"}', values: '0x120' }
      - { series: 'palisade_host_drained{job="palisade-kiel",instance="a",host="b"}', values: '1x120' }
      - { series: 'palisade_host_drained{job="palisade-bonn",instance="a",host="b"}', values: '0x120' }
    alert_rule_test:
      - eval_time: 3m
        alertname: PalisadeAgentUnseen
        exp_alerts:
          - exp_labels: { severity: warning, job: palisade-kiel, instance: a }
            exp_annotations:
              summary: "The agent of a cannot be scraped."
              description: "The host may still be running. Run `palisade status` on another host."
      - eval_time: 1m
        alertname: PalisadeDisarmed
        exp_alerts:
          - exp_labels: { severity: warning, job: palisade-kiel }
            exp_annotations:
              summary: "Automatic fencing is disarmed for another 1m 0s. If a host fails, its workloads will stay down. To resume fencing, run `palisade arm`."
      - eval_time: 11m
        alertname: PalisadeHostDrained
        exp_alerts:
          - exp_labels: { severity: info, job: palisade-kiel, host: b }
            exp_annotations: { summary: "b is drained and runs no workloads. To undo this, run `palisade host undrain b`." }
  - name: a backup is only as good as its last successful restore test
    interval: 1m
    input_series:
      - { series: 'palisade_job_interval_seconds{instance="a",name="prove-shop"}', values: '604800x70' }
      - { series: 'palisade_job_succeeded_seconds{instance="a",name="prove-shop"}', values: '691100+60x70' }
      - { series: 'palisade_job_interval_seconds{instance="a",name="prove-fresh"}', values: '604800x70' }
      - { series: 'palisade_job_succeeded_seconds{instance="a",name="prove-fresh"}', values: '0+60x70' }
      - { series: 'palisade_job_interval_seconds{instance="a",name="prove-never"}', values: '604800x70' }
      - { series: 'palisade_job_interval_seconds{instance="a",name="backup-shop"}', values: '3600x70' }
      - { series: 'palisade_job_trouble{instance="a",name="backup-shop",cause="password"}', values: '1x70' }
    alert_rule_test:
      - { eval_time: 59m, alertname: PalisadeRestoreUnproven }
      - eval_time: 65m
        alertname: PalisadeRestoreUnproven
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, name: prove-shop }
            exp_annotations:
              summary: "The last successful restore test of prove-shop on a is too old, or there is none. Run `palisade backup list` there."
          - exp_labels: { severity: warning, instance: a, name: prove-never }
            exp_annotations:
              summary: "The last successful restore test of prove-never on a is too old, or there is none. Run `palisade backup list` there."
      - eval_time: 2m
        alertname: PalisadeBackupTrouble
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, name: backup-shop, cause: password }
            exp_annotations:
              summary: "The job backup-shop on a has a problem (password). Run `palisade backup list` there."
  - name: a workload is down, a copy is missing, and a host has an alarm
    interval: 1m
    input_series:
      - { series: 'palisade_workload_down{job="p",instance="a",workload="db"}', values: '0 1x30' }
      - { series: 'palisade_workload_down{job="p",instance="b",workload="db"}', values: '0 1x30' }
      - { series: 'palisade_workload_down{job="p",instance="a",workload="moved"}', values: '0 1 0x29' }
      - { series: 'palisade_copy_complete{job="p",instance="a",workload="db",host="a"}', values: '1x31' }
      - { series: 'palisade_copy_complete{job="p",instance="a",workload="db",host="b"}', values: '0x31' }
      - { series: 'palisade_copy_complete{job="p",instance="a",workload="db",host="c"}', values: '0x31' }
      - { series: 'palisade_alarms_by_code{job="p",instance="a",workload="db",code="copy_missing"}', values: '1x31' }
      - { series: 'palisade_host_maintenance{job="p",instance="a",host="c"}', values: '1x31' }
      - { series: 'palisade_quorum_margin{job="p",instance="a"}', values: '0x31' }
      - { series: 'palisade_quorate{job="p",instance="a"}', values: '1x31' }
      - { series: 'palisade_problems{job="p",instance="a",kind="alarm"}', values: '1x31' }
      - { series: 'palisade_problems{job="p",instance="b",kind="planned"}', values: '1x31' }
    alert_rule_test:
      - { eval_time: 30s, alertname: PalisadeWorkloadDown }
      - { eval_time: 1m, alertname: PalisadeCopyMissing }
      - { eval_time: 1m, alertname: PalisadeAlarm }
      - eval_time: 2m
        alertname: PalisadeWorkloadDown
        exp_alerts:
          - exp_labels: { severity: critical, job: p, workload: db }
            exp_annotations: { summary: "The workload db is down. Run `palisade status` on a host to see the cause and the fix." }
      - eval_time: 15m
        alertname: PalisadeCopyMissing
        exp_alerts:
          - exp_labels: { severity: warning, job: p, workload: db, host: b }
            exp_annotations: { summary: "The replica of db on b is not in sync. Run `palisade replica list` to see why." }
      - eval_time: 15m
        alertname: PalisadeAlarm
        exp_alerts:
          - exp_labels: { severity: warning, job: p, instance: a, kind: alarm }
            exp_annotations: { summary: "a has an alarm. Run `palisade status` there to see which." }
      - { eval_time: 15m, alertname: PalisadeQuorumMarginGone }

  # Both hosts of one cluster lose their power. In another cluster, one host does.
  - interval: 10s
    input_series:
      - { series: 'up{job="palisade",instance="a"}', values: '1x6 0x114' }
      - { series: 'up{job="palisade",instance="b"}', values: '1x6 0x114' }
      - { series: 'palisade_quorate{job="palisade",instance="a"}', values: '1x6 stale' }
      - { series: 'up{job="palisade-kiel",instance="a"}', values: '0x120' }
      - { series: 'up{job="palisade-kiel",instance="b"}', values: '1x120' }
      - { series: 'palisade_quorate{job="palisade-kiel",instance="b"}', values: '1x120' }
    alert_rule_test:
      - { eval_time: 1m, alertname: PalisadeClusterDown }
      - eval_time: 3m30s
        alertname: PalisadeClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: palisade }
            exp_annotations:
              summary: "No host of palisade has quorum. The whole cluster is down, or Prometheus cannot reach it."
