# Alerts for Prometheus, for agents that run with `--http`. Add the file to `rule_files`. Give each
# cluster a job of its own.
groups:
  - name: grapevine
    rules:
      - alert: GrapevineMemberFailed
        # Members agree within seconds. The maximum also detects a failure that only some report.
        expr: max by (job) (grapevine_members{state="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members of the Grapevine cluster have failed"
          description: "`grapevine members` lists them. Restart them, or drop them with `grapevine forget`."
      - alert: GrapevineMemberFlapping
        # Such a member is never down for long enough to raise GrapevineMemberFailed.
        expr: max by (job, peer) (increase(grapevine_member_failures_total[30m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "The Grapevine member {{ $labels.peer }} keeps failing"
          description: "Check its log, its CPU and its network."
      - alert: GrapevineMemberCrashLooping
        # A member that is back within a second or two is never reported as failed.
        expr: max by (job, peer) (increase(grapevine_member_restarts_total[30m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "The Grapevine member {{ $labels.peer }} keeps restarting"
          description: "Check its log, and the supervisor that restarts it."
      - alert: GrapevineNameConflict
        expr: increase(grapevine_name_conflicts_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Another member has the name of {{ $labels.instance }}"
          description: "`grapevine members` shows the duplicate. Give it another `name`."
      - alert: GrapevineMembersDisagree
        # Ranges, because members are scraped at different moments, while others join and leave.
        expr: >
          max by (job) (min_over_time(grapevine_members{state="alive"}[2m]))
          > min by (job) (max_over_time(grapevine_members{state="alive"}[2m]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The members of the Grapevine cluster do not see the same members"
          description: "The network is partitioned, or a firewall blocks UDP between some hosts."
      - alert: GrapevineDatagramsRefused
        expr: >
          sum by (instance, reason) (rate(grapevine_refused_datagrams_total{
          reason!~"unvalidated_address|wrong_receiver|former_generation|unsolicited"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses datagrams: {{ $labels.reason }}"
          description: "The log of the agent explains the reason, and what to do."
      - alert: GrapevineDatagramsDropped
        expr: rate(grapevine_dropped_datagrams_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The kernel of {{ $labels.instance }} drops datagrams"
          description: "The host is overloaded, or `net.core.rmem_max` is too low."
      - alert: GrapevineOverloaded
        expr: avg_over_time(grapevine_overloaded[5m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot pass on changes as fast as they are made"
          description: "Changes arrive late, and TTLs may end. Write less, or raise `rumor_bytes`."
      - alert: GrapevineCallsFail
        expr: rate(grapevine_service_call_errors_total[5m]) / rate(grapevine_service_calls_total[5m]) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.instance }} fail"
          description: "`grapevine services` lists the actions and their members."
