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
