# Alert rules for Prometheus; palisade.test.yml tests them (promtool test rules palisade.test.yml).
# One agent that cannot be scraped says nothing about its host. A cluster of which no host reports a quorum counts as down.
# One job a cluster, each called `palisade` and whatever follows: hosts of two clusters may have one name.
groups:
  - name: palisade
    rules:
      - alert: PalisadeAgentUnseen
        expr: up{job=~"palisade.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The agent of {{ $labels.instance }} cannot be scraped."
          description: "The host may still be running. Run `palisade status` on another host."
      - alert: PalisadeClusterDown
        expr: max by (job) (up{job=~"palisade.*"}) unless on (job) palisade_quorate == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No host of {{ $labels.job }} has quorum. The whole cluster is down, or Prometheus cannot reach it."
      - alert: PalisadeNotQuorate
        expr: palisade_quorate == 0 and palisade_admitted == 1
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no quorum, so it cannot start workloads or fence hosts."
          description: "Run `palisade why` on that host to see which hosts are not voting for it."
      - alert: PalisadeWorkloadDown
        expr: max by (job, workload) (palisade_workload_down) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The workload {{ $labels.workload }} is down. Run `palisade status` on a host to see the cause and the fix."
      - alert: PalisadeCopyMissing
        expr: min by (job, workload, host) (palisade_copy_complete) == 0 and on (job, workload) palisade_alarms_by_code{code=~"copy_missing|copy_behind|copy_failed"} > 0 unless on (job, host) palisade_host_maintenance == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The replica of {{ $labels.workload }} on {{ $labels.host }} is not in sync. Run `palisade replica list` to see why."
      - alert: PalisadeAlarm
        expr: palisade_problems{kind="alarm"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has an alarm. Run `palisade status` there to see which."
      - alert: PalisadeQuorumMarginGone
        expr: palisade_quorum_margin < 1 and palisade_quorate == 1 unless on (job) (palisade_host_maintenance == 1 unless palisade_host_maintenance_overdue == 1)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will lose quorum if one more host fails."
      - alert: PalisadeHostFencing
        expr: max without (instance) (palisade_host_state{state=~"fencing|isolated"}) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.host }} is not confirmed off (state: {{ $labels.state }}), so its workloads cannot start elsewhere."
          description: "Run `palisade why {{ $labels.host }}` to see what each fence device answered. If you are sure that the host is off, run `palisade confirm {{ $labels.host }}`."
      - alert: PalisadeFencePathFailed
        expr: palisade_fence_path_failed == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.device }}, which fences {{ $labels.fences }}."
      - alert: PalisadeFencePathOld
        expr: palisade_fence_path_proven_seconds > 3600
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has had no successful test of the fence device {{ $labels.device }} for {{ $value | humanizeDuration }}."
      - alert: PalisadeWitnessSilent
        expr: palisade_witness_proven_seconds > 30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The witness has not answered {{ $labels.instance }} for {{ $value | humanizeDuration }}."
      - alert: PalisadeNotArmed
        expr: palisade_not_armed > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready to run all of its workloads. Run `palisade status` there to see why."
      - alert: PalisadeJournalFailing
        expr: palisade_journal_ok == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log, so it cannot fence other hosts. Check the disk of /var/lib/palisade."
      - alert: PalisadeProbeFailed
        expr: palisade_probe_verdict{verdict="failed"} == 1
        for: 10s
        labels: { severity: warning }
        annotations:
          summary: "The probe {{ $labels.probe }} has failed on {{ $labels.instance }}. Run `palisade status` there to see why."
      - alert: PalisadeRestoreUnproven
        expr: palisade_job_interval_seconds{name=~"prove-.*"} unless palisade_job_succeeded_seconds <= palisade_job_interval_seconds + 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The last successful restore test of {{ $labels.name }} on {{ $labels.instance }} is too old, or there is none. Run `palisade backup list` there."
      - alert: PalisadeBackupTrouble
        expr: palisade_job_trouble == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The job {{ $labels.name }} on {{ $labels.instance }} has a problem ({{ $labels.cause }}). Run `palisade backup list` there."
      - alert: PalisadeDisarmed
        expr: max by (job) (palisade_disarmed_seconds) > 0
        labels: { severity: warning }
        annotations:
          summary: "Automatic fencing is disarmed for another {{ $value | humanizeDuration }}. If a host fails, its workloads will stay down. To resume fencing, run `palisade arm`."
      - alert: PalisadeHostDrained
        expr: max by (job, host) (palisade_host_drained) == 1
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.host }} is drained and runs no workloads. To undo this, run `palisade host undrain {{ $labels.host }}`."
      - alert: PalisadeHostInMaintenance
        expr: max by (job, host) (palisade_host_maintenance) == 1
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.host }} is in maintenance and will not be fenced or powered on. To end maintenance, run `palisade maintenance off {{ $labels.host }}`."
      - alert: PalisadeMaintenanceOverdue
        expr: max by (job, host) (palisade_host_maintenance_overdue) == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }} has been in maintenance for longer than planned. To end maintenance, run `palisade maintenance off {{ $labels.host }}`."
      - alert: PalisadeOrderRefused
        expr: sum by (job, instance, reason) (increase(palisade_orders_refused_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejected a signed command ({{ $labels.reason }}). Its audit log shows the command, if an operator signed it."
      - alert: PalisadeRunningOut
        expr: palisade_running_out > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will run out of disk space or get too hot within two days, or its memory is failing. See /metrics/capacity on that host."
      - alert: PalisadeReadinessLow
        expr: palisade_readiness_score < 80
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The readiness of {{ $labels.instance }} is only {{ $value }} of 100. The metric palisade_readiness_part shows what is missing."
      - alert: PalisadeRecoverySlow
        expr: increase(palisade_recovery_seconds_sum[15m]) / increase(palisade_recovery_seconds_count[15m]) > 60
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needed {{ $value | humanizeDuration }} to recover a workload."
      - alert: PalisadeTelemetrySpooling
        expr: palisade_spool_events > 0 and palisade_telemetry_connected == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach the telemetry broker, and is queueing {{ $value }} events until it can."
      - alert: PalisadeTelemetryLost
        expr: increase(palisade_spool_lost_total[15m]) > 0 or palisade_spool_failing == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} dropped telemetry events, because its disk is full or failing. Its audit log still has them."
