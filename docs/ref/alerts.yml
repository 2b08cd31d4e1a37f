# Prometheus alert rules for mtxfleet. Add this file to `rule_files`. The `runbook` annotation of each alert names the section of the
# manual that explains it. The package installs runbook.md and monitoring.md in /usr/share/doc/mtxfleet.
#
# Every agent reports the problems of its whole fleet, so the rules take the maximum over all agents. Agents report a problem only after
# it has persisted, so the problem alerts need no `for` clause. The `cluster` label is the fleet's `cluster.name`.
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
          summary: "Fleet {{ $labels.cluster }} is missing video from cameras ({{ $labels.problem }}: {{ $value }})."
          runbook: "docs/operate/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetCritical
        expr: mtxfleet:problems{severity="critical",problem!~"camera_gone|camera_silent|camera_refused"} > 0
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Fleet {{ $labels.cluster }} reports the problem {{ $labels.problem }} (affected: {{ $value }}). Run `mtxfleet status` for details."
          runbook: "docs/operate/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetOneMore
        # An alert that is already firing sends no new notification when more cameras or nodes become affected.
        expr: mtxfleet:problems{severity="critical"} > (mtxfleet:problems{severity="critical"} offset 5m > 0)
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: "In fleet {{ $labels.cluster }}, the problem {{ $labels.problem }} has spread in the last 5 minutes (now affected: {{ $value }})."
          runbook: "docs/operate/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetWarning
        expr: mtxfleet:problems{severity="warning"} > 0
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Fleet {{ $labels.cluster }} reports the problem {{ $labels.problem }} (affected: {{ $value }}). Run `mtxfleet status` for details."
          runbook: "docs/operate/runbook.md#{{ $labels.problem }}"
      - alert: MtxfleetAgentDown
        expr: up{job="mtxfleet"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot reach the agent at {{ $labels.instance }}."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetNamesUnknown
        expr: mtxfleet_stable_names{leads="unknown"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} cannot look up {{ $value }} of the fleet's DNS names."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetDrainStuck
        expr: mtxfleet_drain_phase_seconds > 900
        labels: {severity: warning}
        annotations:
          summary: "The drain of {{ $labels.instance }} has been in the same phase for more than 15 minutes."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetDrainCutWorkers
        expr: increase(mtxfleet_drain_connections_total{of="worker",how="cut"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A drain of {{ $labels.instance }} disconnected workers instead of moving them."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetDrainLostPackets
        expr: increase(mtxfleet_drain_lost_packets_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Workers lost packets during a drain of {{ $labels.instance }}."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetDiskFills
        # Ignore a machine's first hour, in which its recordings grow until the oldest ones start to expire.
        expr: predict_linear(mtxfleet_disk_free_bytes[1h], 4 * 3600) < 0 and mtxfleet_disk_free_bytes offset 1h > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The recording disk of {{ $labels.instance }} will be full within four hours."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetNodeFull
        expr: mtxfleet_outbound_bytes_per_second / mtxfleet_capacity_bytes_per_second > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using more than 90% of its configured bandwidth."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetNodeOverloaded
        expr: mtxfleet_used_capacity_ratio > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is at {{ $value | humanizePercentage }} of its capacity ({{ $labels.resource }}). `mtxfleet status` says why."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetPulledOften
        expr: max by (cluster) (mtxfleet_pull_amplification * on (job, instance) group_left (cluster) mtxfleet_node_info) > 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "In fleet {{ $labels.cluster }}, each stream is pulled by {{ $value }} distribution nodes on average."
          runbook: "docs/operate/monitoring.md#alerts"
      - alert: MtxfleetReadersTooSlow
        expr: rate(mtxfleet_discarded_packets_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "MediaMTX on {{ $labels.instance }} is discarding packets because viewers read too slowly."
          runbook: "docs/operate/monitoring.md#alerts"
