# promtool test rules packaging/prometheus/alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'grapevine_members{state="failed", instance="a"}', values: "0 0 1 1 1 1"}
      - {series: 'grapevine_members{state="alive", instance="a"}', values: "3 3 2 2 2 2 2"}
      - {series: 'grapevine_members{state="alive", instance="b"}', values: "3 3 3 3 3 3 3"}
      - {series: 'grapevine_refused_datagrams_total{reason="unknown_key", instance="a"}', values: "0+60x20"}
      - {series: 'grapevine_refused_datagrams_total{reason="unsolicited", instance="a"}', values: "0+60x20"}
    alert_rule_test:
      - eval_time: 1m
        alertname: GrapevineMemberFailed
      - eval_time: 4m
        alertname: GrapevineMemberFailed
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 1 Grapevine member(s) failed
              description: "List them with `grapevine members`, then restart them or remove them with `grapevine forget`."
      - eval_time: 6m
        alertname: GrapevineMembersDisagree
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Grapevine members disagree about who is alive
              description: "The network is partitioned, or a firewall blocks UDP between some hosts."
      - eval_time: 10m
        alertname: GrapevineDatagramsRefused
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, reason: unknown_key}
            exp_annotations:
              summary: "a is refusing datagrams: unknown_key"
              description: "Check the agent's log for the cause and how to fix it."
  - interval: 1m
    input_series:
      - {series: 'grapevine_member_failures_total{peer="flaps", instance="a"}', values: "_ _ 1 2 3x20"}
      - {series: 'grapevine_member_restarts_total{peer="loops", instance="a"}', values: "_ _ 1 2 3x20"}
      # Two crashes, of which only one was noticed as a failure.
      - {series: 'grapevine_member_failures_total{peer="fine", instance="a"}', values: "_ _ 0 0 1x20"}
      - {series: 'grapevine_member_restarts_total{peer="fine", instance="a"}', values: "_ _ 1 1 2x20"}
      - {series: 'grapevine_name_conflicts_total{instance="a"}', values: "0 0 0 0+1x20"}
      - {series: 'grapevine_name_conflicts_total{instance="b"}', values: "0x23"}
      - {series: 'grapevine_save_failing{instance="a"}', values: "0 0 0 1x20"}
      - {series: 'grapevine_save_failing{instance="b"}', values: "0 0 1 0x20"}
      - {series: 'grapevine_isolated{instance="a"}', values: "0 0 0 1x20"}
      - {series: 'grapevine_isolated{instance="b"}', values: "0 0 1 0x20"}
    alert_rule_test:
      - eval_time: 10m
        alertname: GrapevineIsolated
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: a cannot reach any other member
              description: "Check its network and firewall, and whether the other members are running."
      - eval_time: 10m
        alertname: GrapevineCannotSave
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: a cannot save to its data directory
              description: "Its disk is full, read-only or hanging. Check its log."
      - eval_time: 10m
        alertname: GrapevineMemberFlapping
        exp_alerts:
          - exp_labels: {severity: warning, peer: flaps}
            exp_annotations:
              summary: Grapevine member flaps keeps failing
              description: "Check its log, CPU load and network."
      - eval_time: 10m
        alertname: GrapevineMemberCrashLooping
        exp_alerts:
          - exp_labels: {severity: warning, peer: loops}
            exp_annotations:
              summary: Grapevine member loops keeps restarting
              description: "Check its log and the supervisor that restarts it."
      - eval_time: 10m
        alertname: GrapevineNameConflict
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: Another member is using the same name as a
              description: "Find the duplicate with `grapevine members` and give it a different `name`."
  - interval: 1m
    input_series:
      - {series: 'grapevine_info{job="gossip", instance="a"}', values: "1 1 stale"}
      - {series: 'up{job="gossip", instance="b"}', values: "_ _ 0x20"}
      - {series: 'up{job="unrelated", instance="c"}', values: "0x20"}
      # Old failures must not look new after a gap in the scrapes.
      - {series: 'grapevine_member_failures_total{peer="old"}', values: "3x60 _x10 3x60"}
      - {series: 'grapevine_member_restarts_total{peer="old"}', values: "3x60 _x10 3x60"}
      # A member that left while the cluster was still smaller.
      - {series: 'grapevine_members{state="alive", instance="a"}', values: "3 3 3 stale"}
      - {series: 'grapevine_members{state="alive", instance="b"}', values: "4x10"}
    alert_rule_test:
      - eval_time: 15m
        alertname: GrapevineAgentDown
        exp_alerts:
          - exp_labels: {severity: warning, job: gossip, instance: b}
            exp_annotations:
              summary: The Grapevine agent on b cannot be scraped
              description: "Check its log. If a rollout has stalled, undo it."
      - {eval_time: 3m, alertname: GrapevineMembersDisagree}
      - {eval_time: 98m, alertname: GrapevineMemberFlapping}
      - {eval_time: 98m, alertname: GrapevineMemberCrashLooping}
