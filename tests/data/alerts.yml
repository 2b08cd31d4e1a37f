# Test cases for docs/ref/alerts.yml, which `promtool test rules` runs. Each series has one value per minute.
rule_files: [../../docs/ref/alerts.yml]
evaluation_interval: 1m
tests:
  - name: each alert fires under its own condition
    interval: 1m
    input_series:
      - {series: 'mtxfleet_node_info{cluster="main",instance="d1"}', values: 1+0x130}
      - {series: 'mtxfleet_problems{instance="d1",problem="camera_gone",severity="critical"}', values: 2+0x130}
      - {series: 'mtxfleet_problems{instance="d1",problem="node_dead",severity="critical"}', values: 1+0x130}
      - {series: 'mtxfleet_problems{instance="d1",problem="clock_off",severity="warning"}', values: 1+0x130}
      - {series: 'up{job="mtxfleet",instance="d1"}', values: 0+0x130}
      - {series: 'mtxfleet_stable_names{leads="unknown",instance="d1"}', values: 1+0x130}
      - {series: 'mtxfleet_drain_phase_seconds{instance="d1"}', values: 0+60x130}
      - {series: 'mtxfleet_drain_connections_total{of="worker",how="cut",instance="d1"}', values: 0+1x130}
      - {series: 'mtxfleet_drain_lost_packets_total{instance="d1"}', values: 0+1x130}
      - {series: 'mtxfleet_disk_free_bytes{instance="d1"}', values: 100000000000-500000000x130}
      - {series: 'mtxfleet_outbound_bytes_per_second{instance="d1"}', values: 95+0x130}
      - {series: 'mtxfleet_capacity_bytes_per_second{instance="d1"}', values: 100+0x130}
      - {series: 'mtxfleet_used_capacity_ratio{resource="clients",instance="d1"}', values: 3+0x130}
      - {series: 'mtxfleet_pull_amplification{instance="d1"}', values: 3+0x130}
      - {series: 'mtxfleet_discarded_packets_total{instance="d1"}', values: 0+120x130}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="MtxfleetCameraLost"}', value: 1}
          - {labels: '{alertname="MtxfleetCritical"}', value: 1}
          - {labels: '{alertname="MtxfleetWarning"}', value: 1}
          - {labels: '{alertname="MtxfleetAgentDown"}', value: 1}
          - {labels: '{alertname="MtxfleetNamesUnknown"}', value: 1}
          - {labels: '{alertname="MtxfleetDrainStuck"}', value: 1}
          - {labels: '{alertname="MtxfleetDrainCutWorkers"}', value: 1}
          - {labels: '{alertname="MtxfleetDrainLostPackets"}', value: 1}
          - {labels: '{alertname="MtxfleetDiskFills"}', value: 1}
          - {labels: '{alertname="MtxfleetNodeFull"}', value: 1}
          - {labels: '{alertname="MtxfleetNodeOverloaded"}', value: 1}
          - {labels: '{alertname="MtxfleetPulledOften"}', value: 1}
          - {labels: '{alertname="MtxfleetReadersTooSlow"}', value: 1}
  - name: a second lost camera raises an alert, and a recovered camera does not
    interval: 1m
    input_series:
      - {series: 'mtxfleet_node_info{cluster="main",instance="d1"}', values: 1+0x130}
      - {series: 'mtxfleet_problems{instance="d1",problem="camera_gone",severity="critical"}', values: 1+0x10 2+0x10 1+0x10}
    promql_expr_test:
      - expr: count(ALERTS{alertname="MtxfleetOneMore",alertstate="firing"})
        eval_time: 13m
        exp_samples: [{labels: '{}', value: 1}]
      - {expr: 'ALERTS{alertname="MtxfleetOneMore"}', eval_time: 8m, exp_samples: []}
      - {expr: 'ALERTS{alertname="MtxfleetOneMore"}', eval_time: 24m, exp_samples: []}
  - name: each fleet gets its own alert, even if another fleet has more of the same problem
    interval: 1m
    input_series:
      - {series: 'mtxfleet_node_info{cluster="north",instance="n1"}', values: 1+0x60}
      - {series: 'mtxfleet_node_info{cluster="south",instance="s1"}', values: 1+0x60}
      - {series: 'mtxfleet_node_info{cluster="south",instance="s2"}', values: 1+0x60}
      - {series: 'mtxfleet_problems{instance="n1",problem="camera_gone",severity="critical"}', values: 3+0x60}
      - {series: 'mtxfleet_problems{instance="s1",problem="camera_gone",severity="critical"}', values: 0+0x20 1+0x10 2+0x30}
      - {series: 'mtxfleet_problems{instance="s2",problem="camera_gone",severity="critical"}', values: 0+0x20 1+0x10 2+0x30}
      - {series: 'mtxfleet_pull_amplification{instance="n1"}', values: 3+0x60}
      - {series: 'mtxfleet_pull_amplification{instance="s1"}', values: 3+0x60}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="MtxfleetCameraLost",alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{cluster="north"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertname="MtxfleetCameraLost",alertstate="firing"})
        eval_time: 25m
        exp_samples: [{labels: '{cluster="north"}', value: 1}, {labels: '{cluster="south"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertname="MtxfleetOneMore",alertstate="firing"})
        eval_time: 34m
        exp_samples: [{labels: '{cluster="south"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertname="MtxfleetPulledOften",alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{cluster="north"}', value: 1}, {labels: '{cluster="south"}', value: 1}]
  - name: no alert fires while the fleet is healthy
    interval: 1m
    input_series:
      - {series: 'mtxfleet_node_info{cluster="main",instance="d1"}', values: 1+0x130}
      - {series: 'mtxfleet_problems{instance="d1",problem="node_dead",severity="critical"}', values: 0+0x130}
      - {series: 'mtxfleet_problems{instance="d1",problem="role_paused",severity="note"}', values: 1+0x130}
      - {series: 'up{job="mtxfleet",instance="d1"}', values: 1+0x130}
      - {series: 'mtxfleet_stable_names{leads="unknown",instance="d1"}', values: 0+0x130}
      - {series: 'mtxfleet_drain_phase_seconds{instance="d1"}', values: 60+0x130}
      - {series: 'mtxfleet_drain_connections_total{of="worker",how="cut",instance="d1"}', values: 7+0x130}
      - {series: 'mtxfleet_drain_connections_total{of="worker",how="moved",instance="d1"}', values: 0+1x130}
      - {series: 'mtxfleet_drain_lost_packets_total{instance="d1"}', values: 7+0x130}
      - {series: 'mtxfleet_disk_free_bytes{instance="d1"}', values: 100000000000+0x130}
      - {series: 'mtxfleet_outbound_bytes_per_second{instance="d1"}', values: 50+0x130}
      - {series: 'mtxfleet_capacity_bytes_per_second{instance="d1"}', values: 100+0x130}
      - {series: 'mtxfleet_pull_amplification{instance="d1"}', values: 1+0x130}
      - {series: 'mtxfleet_discarded_packets_total{instance="d1"}', values: 7+0x130}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 2h, exp_samples: []}
