# Alerts of mtxfleet for Prometheus (rule_files). The link of each says what to do about it.
# Every agent tells its whole fleet's problems, so one of them is enough, and the most of all counts. They are told once they last, so
# that no rule about them waits. `cluster` is the fleet's `cluster.name`: one Prometheus may watch several.
groups:
  - name: mtxfleet
    rules:
      - record: mtxfleet:problems
        expr: max by (cluster, problem, severity) (mtxfleet_problems * on (job, instance) group_left (cluster) mtxfleet_node_info)
      - alert: MtxfleetCameraLost
        expr: mtxfleet:problems{problem=~"camera_gone|camera_silent|camera_refused"} > 0
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} camera(s): {{ $labels.problem }}"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetCritical
        expr: mtxfleet:problems{severity="critical",problem!~"camera_gone|camera_silent|camera_refused"} > 0
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.problem }} concerns {{ $value }}; `mtxfleet status` says whom, and what helps"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetOneMore
        # Of what fires already: to whoever is told, that is one alert, however many it concerns.
        expr: mtxfleet:problems{severity="critical"} > (mtxfleet:problems{severity="critical"} offset 5m > 0)
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.problem }} concerns more than 5 minutes ago: {{ $value }}"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetWarning
        expr: mtxfleet:problems{severity="warning"} > 0
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.problem }} concerns {{ $value }}; `mtxfleet status` says whom, and what helps"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetAgentDown
        expr: up{job="mtxfleet"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "no answer from the agent at {{ $labels.instance }}"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetNamesUnknown
        expr: mtxfleet_stable_names{leads="unknown"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets no answer about {{ $value }} name(s) of the fleet"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetDrainStuck
        expr: mtxfleet_drain_phase_seconds > 900
        labels: {severity: warning}
        annotations:
          summary: "the drain at {{ $labels.instance }} does not go on"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetDrainCutWorkers
        expr: increase(mtxfleet_drain_connections_total{of="worker",how="cut"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a drain at {{ $labels.instance }} cut {{ $value }} connection(s) of workers"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetDrainLostPackets
        expr: increase(mtxfleet_drain_lost_packets_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "workers lost packets by a drain at {{ $labels.instance }}"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetDiskFills
        # A new machine's recordings fill for some minutes, and then stay as they are.
        expr: predict_linear(mtxfleet_disk_free_bytes[1h], 4 * 3600) < 0 and mtxfleet_disk_free_bytes offset 1h > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the recordings' disk at {{ $labels.instance }} is full in four hours"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetNodeFull
        expr: mtxfleet_outbound_bytes_per_second / mtxfleet_capacity_bytes_per_second > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sends nearly all that it is meant to carry"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetPulledOften
        expr: max by (cluster) (mtxfleet_pull_amplification * on (job, instance) group_left (cluster) mtxfleet_node_info) > 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: its distribution nodes pull each stream {{ $value }} times on average"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
      - alert: MtxfleetReadersTooSlow
        expr: rate(mtxfleet_discarded_packets_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "MediaMTX at {{ $labels.instance }} throws packets away for readers that are too slow"
          runbook_url: "https://github.com/mtxfleet/mtxfleet/blob/main/docs/guide/health.md#alerts"
