# Prometheus alerts for agents that run with `--http`. Add this file to `rule_files`, and use a
# separate scrape job for each cluster.
groups:
  - name: grapevine
    rules:
      - alert: GrapevineAgentDown
        # An agent that has left and then can't start again is never reported as failed.
        expr: up == 0 and on (job) last_over_time(grapevine_info[1d])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The Grapevine agent on {{ $labels.instance }} cannot be scraped"
          description: "Check its log. If a rollout has stalled, undo it."
      - alert: GrapevineMemberFailed
        # Members agree within seconds. Taking the maximum also catches a failure that only some of
        # them report.
        expr: max by (job) (grapevine_members{state="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Grapevine member(s) failed"
          description: "List them with `grapevine members`, then restart them or remove them with `grapevine forget`."
      - alert: GrapevineMemberFlapping
        # A flapping member is never down long enough to trigger GrapevineMemberFailed. Its series
        # begins with its first failure, which `increase` alone would miss.
        expr: >
          max by (job, peer) (
          (grapevine_member_failures_total
          unless last_over_time(grapevine_member_failures_total[1d] offset 30m))
          or increase(grapevine_member_failures_total[30m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "Grapevine member {{ $labels.peer }} keeps failing"
          description: "Check its log, CPU load and network."
      - alert: GrapevineMemberCrashLooping
        # A member that is back within a second or two is never reported as failed.
        expr: >
          max by (job, peer) (
          (grapevine_member_restarts_total
          unless last_over_time(grapevine_member_restarts_total[1d] offset 30m))
          or increase(grapevine_member_restarts_total[30m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "Grapevine member {{ $labels.peer }} keeps restarting"
          description: "Check its log and the supervisor that restarts it."
      - alert: GrapevineNameConflict
        expr: increase(grapevine_name_conflicts_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Another member is using the same name as {{ $labels.instance }}"
          description: "Find the duplicate with `grapevine members` and give it a different `name`."
      - alert: GrapevineIsolated
        expr: grapevine_isolated == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach any other member"
          description: "Check its network and firewall, and whether the other members are running."
      - alert: GrapevineCannotSave
        expr: grapevine_save_failing == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot save to its data directory"
          description: "Its disk is full, read-only or hanging. Check its log."
      - alert: GrapevineMembersDisagree
        # Compare over a range, because membership can change between one member's scrape and the
        # next member's. The `and` leaves out members that have gone since.
        expr: >
          max by (job) (min_over_time(grapevine_members{state="alive"}[2m]) and grapevine_members)
          > min by (job) (max_over_time(grapevine_members{state="alive"}[2m]) and grapevine_members)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Grapevine members disagree about who is alive"
          description: "The network is partitioned, or a firewall blocks UDP between some hosts."
      - alert: GrapevineDatagramsRefused
        expr: >
          sum by (job, instance, reason) (rate(grapevine_refused_datagrams_total{
          reason!~"unvalidated_address|wrong_receiver|former_generation|unsolicited|unknown_kind"}[5m])
          and grapevine_refused_datagrams_total) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is refusing datagrams: {{ $labels.reason }}"
          description: "Check the agent's log for the cause and how to fix it."
      - alert: GrapevineDatagramsDropped
        expr: rate(grapevine_dropped_datagrams_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The kernel on {{ $labels.instance }} is dropping datagrams"
          description: "The host is overloaded, or `net.core.rmem_max` is too low."
      - alert: GrapevineOverloaded
        expr: avg_over_time(grapevine_overloaded[5m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot keep up with the cluster's write rate"
          description: "Changes are arriving late, and keys with a TTL may expire. Write less often, or raise `send_budget`."
      - alert: GrapevineCallsFail
        expr: rate(grapevine_service_call_errors_total[5m]) / rate(grapevine_service_calls_total[5m]) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of calls from {{ $labels.instance }} are failing"
          description: "Run `grapevine services` to see which members offer each action."
