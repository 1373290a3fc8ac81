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
              summary: 1 members of the Grapevine cluster have failed
              description: "`grapevine members` lists them. Restart them, or drop them with `grapevine forget`."
      - eval_time: 6m
        alertname: GrapevineMembersDisagree
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The members of the Grapevine cluster do not see the same members
              description: "The network is partitioned, or a firewall blocks UDP between some hosts."
      - eval_time: 10m
        alertname: GrapevineDatagramsRefused
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, reason: unknown_key}
            exp_annotations:
              summary: "a refuses datagrams: unknown_key"
              description: "The log of the agent explains the reason, and what to do."
  - interval: 1m
    input_series:
      - {series: 'grapevine_member_failures_total{peer="flaps", instance="a"}', values: "_ _ 1+1x20"}
      - {series: 'grapevine_member_restarts_total{peer="loops", instance="a"}', values: "_ _ 1+1x20"}
      # An upgrade, and then one crash.
      - {series: 'grapevine_member_failures_total{peer="fine", instance="a"}', values: "_ _ 0 0 1x20"}
      - {series: 'grapevine_member_restarts_total{peer="fine", instance="a"}', values: "_ _ 1 1 2x20"}
      - {series: 'grapevine_name_conflicts_total{instance="a"}', values: "0 0 0 0+1x20"}
      - {series: 'grapevine_name_conflicts_total{instance="b"}', values: "0x23"}
    alert_rule_test:
      - eval_time: 10m
        alertname: GrapevineMemberFlapping
        exp_alerts:
          - exp_labels: {severity: warning, peer: flaps}
            exp_annotations:
              summary: The Grapevine member flaps keeps failing
              description: "Check its log, its CPU and its network."
      - eval_time: 10m
        alertname: GrapevineMemberCrashLooping
        exp_alerts:
          - exp_labels: {severity: warning, peer: loops}
            exp_annotations:
              summary: The Grapevine member loops keeps restarting
              description: "Check its log, and the supervisor that restarts it."
      - eval_time: 10m
        alertname: GrapevineNameConflict
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: Another member has the name of a
              description: "`grapevine members` shows the duplicate. Give it another `name`."
