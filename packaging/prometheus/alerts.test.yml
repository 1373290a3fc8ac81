# promtool test rules packaging/prometheus/alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'grapevine_members{state="failed", instance="a"}', values: "0 0 1 1 1 1"}
      - {series: 'grapevine_members{state="alive", instance="a"}', values: "3 3 2x10"}
      - {series: 'grapevine_members{state="alive", instance="b"}', values: "3x12"}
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
              description: "`grapevine_member_failures_total` names them for an hour. Restart them, or if they are gone for good, call `forget` on a member that lists them as failed."
      - eval_time: 8m
        alertname: GrapevineMembersDisagree
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Grapevine members disagree about who is alive
              description: "The network is partitioned, a firewall blocks UDP between some hosts, or a member cannot join."
      - eval_time: 10m
        alertname: GrapevineDatagramsRefused
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, reason: unknown_key}
            exp_annotations:
              summary: "a is refusing datagrams: unknown_key"
              description: "Its log names the sender. If that is a member, compare their cluster names, encryption keys and limits."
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
              description: "Its log has the other member's address. Give one of them a different `name`."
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
        alertname: GrapevineMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: gossip, instance: b}
            exp_annotations:
              summary: The Grapevine member on b cannot be scraped
              description: "Check its log. If a rollout has stalled, undo it."
      - {eval_time: 3m, alertname: GrapevineMembersDisagree}
      - {eval_time: 98m, alertname: GrapevineMemberFlapping}
      - {eval_time: 98m, alertname: GrapevineMemberCrashLooping}
  - name: a cluster that grows, in which each newcomer is scraped after the oldest member
    interval: 1m
    input_series:
      - {series: 'grapevine_members{state="alive", instance="old"}', values: "3+4x6"}
      - {series: 'grapevine_members{state="alive", instance="a"}', values: "_ _ 13+4x4"}
      - {series: 'grapevine_members{state="alive", instance="b"}', values: "_ _ _ 17+4x3"}
      - {series: 'grapevine_members{state="alive", instance="c"}', values: "_ _ _ _ 21+4x2"}
      - {series: 'grapevine_uptime_seconds{instance="a"}', values: "_ _ 10+60x4"}
      - {series: 'grapevine_uptime_seconds{instance="b"}', values: "_ _ _ 10+60x3"}
      - {series: 'grapevine_uptime_seconds{instance="c"}', values: "_ _ _ _ 10+60x2"}
    alert_rule_test:
      - {eval_time: 4m, alertname: GrapevineMembersDisagree}
  - name: faults that no member counts as a failure
    interval: 1m
    input_series:
      - {series: 'grapevine_indirect_peers{instance="blocked"}', values: "0 0 1x20"}
      - {series: 'grapevine_indirect_peers{instance="repaired"}', values: "0x8 1 1 0x10"}
      - {series: 'grapevine_ready{instance="stuck"}', values: "0x20"}
      - {series: 'grapevine_ready{instance="slow"}', values: "1x6 0 0 0 0 1x10"}
      - {series: 'grapevine_uptime_seconds{instance="loops"}', values: "30 90 30 90 30 90 30 90 30 90 30"}
      - {series: 'grapevine_ready{instance="has_left"}', values: "1 1 1 1 0 0 0"}
      - {series: 'grapevine_uptime_seconds{instance="loops_fast"}', values: "1+1x10"}
      - {series: 'grapevine_uptime_seconds{instance="ran_briefly"}', values: "_ _ _ 30 90"}
      - {series: 'grapevine_uptime_seconds{instance="four_rollouts"}', values: "900 30 90 30 90 30 90 30+60x3"}
    alert_rule_test:
      - eval_time: 10m
        alertname: GrapevinePathBlocked
        exp_alerts:
          - exp_labels: {severity: warning, instance: blocked}
            exp_annotations:
              summary: blocked only hears 1 member(s) through others
              description: "Its log names them. Check the firewalls and routes in between."
      - eval_time: 10m
        alertname: GrapevineNotReady
        exp_alerts:
          - exp_labels: {severity: critical, instance: stuck}
            exp_annotations:
              summary: stuck is not ready
              description: "It cannot finish joining, another member has its name, or its node has stopped. Check its log."
      - eval_time: 10m
        alertname: GrapevineKeepsRestarting
        exp_alerts:
          - exp_labels: {severity: warning, instance: loops}
            exp_annotations:
              summary: loops keeps restarting
              description: "Check its log and the supervisor that restarts it."
          - exp_labels: {severity: warning, instance: loops_fast}
            exp_annotations:
              summary: loops_fast keeps restarting
              description: "Check its log and the supervisor that restarts it."
  - name: halves of equal size, and a healthy pair
    interval: 1m
    input_series:
      - {series: 'grapevine_ready{job="split", instance="a"}', values: "1x20"}
      - {series: 'grapevine_uptime_seconds{job="split", instance="a"}', values: "0+60x20"}
      - {series: 'grapevine_members{state="alive", job="split", instance="a"}', values: "1x20"}
      - {series: 'grapevine_ready{job="split", instance="b"}', values: "1x20"}
      - {series: 'grapevine_uptime_seconds{job="split", instance="b"}', values: "0+60x20"}
      - {series: 'grapevine_members{state="alive", job="split", instance="b"}', values: "1x20"}
      - {series: 'grapevine_ready{job="whole", instance="a"}', values: "1x20"}
      - {series: 'grapevine_uptime_seconds{job="whole", instance="a"}', values: "0+60x20"}
      - {series: 'grapevine_members{state="alive", job="whole", instance="a"}', values: "2x20"}
      - {series: 'grapevine_ready{job="whole", instance="b"}', values: "1x20"}
      - {series: 'grapevine_uptime_seconds{job="whole", instance="b"}', values: "0+60x20"}
      - {series: 'grapevine_members{state="alive", job="whole", instance="b"}', values: "2x20"}
    alert_rule_test:
      - eval_time: 10m
        alertname: GrapevineSplit
        exp_alerts:
          - exp_labels: {severity: critical, job: split}
            exp_annotations:
              summary: More Grapevine members are running than any of them can see
              description: "They form separate clusters, so compare their member lists. Check the network between them, and that they have the same seeds, cluster name and encryption keys."
  - name: a rollout that replaces one of two members, whose series linger
    interval: 1m
    input_series:
      - {series: 'grapevine_ready{instance="stays"}', values: "1x20"}
      - {series: 'grapevine_uptime_seconds{instance="stays"}', values: "900+60x20"}
      - {series: 'grapevine_members{state="alive", instance="stays"}', values: "2x20"}
      - {series: 'grapevine_ready{instance="old"}', values: "1x3"}
      - {series: 'grapevine_uptime_seconds{instance="old"}', values: "900+60x3"}
      - {series: 'grapevine_members{state="alive", instance="old"}', values: "2x3"}
      - {series: 'grapevine_ready{instance="new"}', values: "_x4 1x16"}
      - {series: 'grapevine_uptime_seconds{instance="new"}', values: "_x4 10+60x16"}
      - {series: 'grapevine_members{state="alive", instance="new"}', values: "_x4 2x16"}
    promql_expr_test:
      - {expr: "count_over_time(ALERTS{alertstate='firing'}[20m])", eval_time: 20m, exp_samples: []}
  - interval: 1m
    input_series:
      - {series: 'grapevine_shared_keys_withheld{instance="a"}', values: "0 2 2 0"}
      - {series: 'grapevine_shared_keys_withheld{instance="b"}', values: "0x3"}
    alert_rule_test:
      - eval_time: 1m
        alertname: GrapevineSharedKeysWithheld
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: a is withholding 2 shared key(s)
              description: "It has missed deletions that the cluster has forgotten, so it runs without these saved keys until you decide. On that host, list the keys with `grapevine shared withheld`, then add `keep KEY` or `drop KEY`. Without an agent there, set or delete each key that its log names on any member."
      - eval_time: 3m
        alertname: GrapevineSharedKeysWithheld
  - name: patterns that stay unrecorded, and one that only waits for its record
    interval: 1m
    input_series:
      - {series: 'grapevine_service_unrecorded_patterns{instance="a"}', values: "0 2x8 0"}
      - {series: 'grapevine_service_unrecorded_patterns{instance="b"}', values: "0x4 1 1 1 0x2"}
    alert_rule_test:
      - eval_time: 7m
        alertname: GrapevinePatternsUnrecorded
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: a cannot record 2 pattern(s) that hide its actions
              description: "If it restarts while they have no provider, their calls may run a less specific action. Its log names them, and says why."
      - eval_time: 10m
        alertname: GrapevinePatternsUnrecorded
