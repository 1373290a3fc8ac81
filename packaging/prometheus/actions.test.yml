# promtool test rules packaging/prometheus/actions.test.yml
#
# Each outage begins a second after the scrape at 5m, and lasts five minutes.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a recorded pattern with 1 % of the traffic is absent
    interval: 15s
    input_series:
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="cmd:busy"}', values: "0+1500x60"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="cmd:busy"}', values: "0x60"}
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="cmd:pdf"}', values: "0+15x60"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 15+15x19 300x19"}
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x21 1x19 stale"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 15+15x19 300x19"}
    alert_rule_test:
      - eval_time: 6m45s
        alertname: GrapevineActionAbsent
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, pattern: "cmd:pdf"}
            exp_annotations:
              summary: "Calls for cmd:pdf find no provider"
              description: "`grapevine services` says who offered it last. Start a provider, or stop its callers. A fallback or `grapevine retire` would let the general action run these calls."
      - {eval_time: 8m, alertname: GrapevineActionFails}
      - {eval_time: 11m15s, alertname: GrapevineActionAbsent}
      - {eval_time: 11m30s, alertname: GrapevineActionFails}
  - name: an unrecorded pattern that is rarely called is absent
    interval: 15s
    input_series:
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x21 1x19 stale"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x21 1x39"}
    promql_expr_test:
      - expr: "count by (alertname, pattern) (ALERTS{alertstate='firing'})"
        eval_time: 6m45s
        exp_samples: [{labels: '{alertname="GrapevineActionAbsent", pattern="cmd:pdf"}', value: 1}]
  - name: every call to a pattern that has providers fails
    interval: 15s
    input_series:
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="cmd:pdf"}', values: "0+15x60"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 15+15x19 300x19"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x60"}
    alert_rule_test:
      - eval_time: 6m45s
        alertname: GrapevineActionFails
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, pattern: "cmd:pdf"}
            exp_annotations:
              summary: "Calls for cmd:pdf keep failing"
              description: "`grapevine route` lists its providers. Compare their `grapevine_service_pattern_request_errors_total`, and check their logs and the errors that the callers get."
      - {eval_time: 10m30s, alertname: GrapevineActionFails}
  - name: a rollout with a gap of 20 s, a canary that stops beside a fallback, and a pattern that nobody calls
    interval: 15s
    input_series:
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="cmd:pdf"}', values: "0+15x60"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 10 20x38"}
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x21 1 1 stale"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 10 20x38"}
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="canary:true,cmd:pdf"}', values: "0+15x20 300x39"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="canary:true,cmd:pdf"}', values: "0+1x20 20x39"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="canary:true,cmd:pdf"}', values: "0x60"}
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:old"}', values: "_x21 1x39"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:old"}', values: "_x21 0x39"}
    promql_expr_test:
      - &nothing_fires
        {expr: "count_over_time(ALERTS{alertstate='firing'}[15m])", eval_time: 15m, exp_samples: []}
  - name: the same rollout at one scrape a minute, which meets the gap
    interval: 1m
    input_series:
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="cmd:pdf"}', values: "0+60x15"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x5 10 20x8"}
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x6 1 stale"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x5 10 20x8"}
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="canary:true,cmd:pdf"}', values: "0+60x5 300x9"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="canary:true,cmd:pdf"}', values: "0+4x5 20x9"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="canary:true,cmd:pdf"}', values: "0x15"}
    promql_expr_test: [*nothing_fires]
  - name: a batch of calls that meets a restart
    interval: 15s
    input_series:
      - {series: 'grapevine_service_pattern_call_duration_seconds_count{job="shop", instance="a", pattern="cmd:pdf"}', values: "10x20 15x39"}
      - {series: 'grapevine_service_pattern_call_errors_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 5x39"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 5x39"}
    promql_expr_test: [*nothing_fires]
  - name: the only provider keeps crashing
    interval: 15s
    input_series:
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x21 1 1 stale 1 1 stale 1 1 stale"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "0x20 15 30 33 48 63 66 81 96 99"}
    promql_expr_test:
      - expr: "count by (alertname) (ALERTS{alertstate='firing'})"
        eval_time: 6m45s
        exp_samples: [{labels: '{alertname="GrapevineActionAbsent"}', value: 1}]
  - name: an old failure doesn't count again after a gap in the scrapes
    interval: 1m
    input_series:
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "1x10 stale _ _ 1x10"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "1x10 stale _ _ 1x10"}
    promql_expr_test:
      - {expr: "count_over_time(ALERTS{alertstate='firing'}[15m])", eval_time: 24m, exp_samples: []}
  - name: a burst of calls after their caller's restart, which has reset the counter
    interval: 15s
    input_series:
      - {series: 'grapevine_info{job="shop", instance="a"}', values: "1x80"}
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="a", pattern="cmd:pdf"}', values: "_x60 1x20"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="a", pattern="cmd:pdf"}', values: "7x10 stale _x48 3x20"}
      - {series: 'grapevine_uptime_seconds{job="shop", instance="b"}', values: "1000+15x58 5+15x21"}
      - {series: 'grapevine_service_pattern_absent{job="shop", instance="b", pattern="cmd:mail"}', values: "_x60 1x20"}
      - {series: 'grapevine_service_pattern_absent_calls_total{job="shop", instance="b", pattern="cmd:mail"}', values: "3x58 stale 3x20"}
    promql_expr_test:
      - expr: "count by (pattern) (ALERTS{alertname='GrapevineActionAbsent'})"
        eval_time: 16m45s
        exp_samples: [{labels: '{pattern="cmd:pdf"}', value: 1}, {labels: '{pattern="cmd:mail"}', value: 1}]
  - name: a room fills up, which is normal for retirements
    interval: 1m
    input_series:
      - {series: 'grapevine_service_route_room_used_ratio{job="shop", instance="a", room="records"}', values: "0.5 0.75 0.85 0.85"}
      - {series: 'grapevine_service_route_room_used_ratio{job="shop", instance="a", room="retirements"}', values: "1x3"}
    alert_rule_test:
      - {eval_time: 1m, alertname: GrapevineRouteRoomFillsUp}
      - eval_time: 3m
        alertname: GrapevineRouteRoomFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, room: records}
            exp_annotations:
              summary: "The room for records is 85% full"
              description: "Run `grapevine retire` for the absent patterns in `grapevine services` whose calls the general action may run, or end the drains in `grapevine members` that you no longer need."
