# Alerting rules for Prometheus. The annotation `action` tells the operator what to do.
# States come from the codes of `quorate_finding`. The other rules watch rates, and what no single machine can report.
groups:
  - name: quorate
    rules:
      - alert: QuorateMachineDown
        expr: up{job="quorate"} == 0 or quorate_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The machine {{ $labels.instance }} is not responding."
          action: "Restart the machine. If it is permanently lost, start a new one and run `quorate machine replace OLD NEW`. See docs/runbooks/machine-down.md."
      - alert: QuorateNotServing
        expr: count(quorate_finding{code=~"cluster_unavailable|cluster_unknown|observer_not_following"}) == count(quorate_serves) or absent(quorate_serves)
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The cluster is unavailable."
          action: "Run `quorate status` to find the missing machines, and restart them. No data is lost if their disks are intact. See docs/runbooks/quorum-lost.md."
      - alert: QuorateDataAtRisk
        expr: max by (code) (quorate_finding{code=~"store_full|cursor_lost|states_differ|shard_suspended|mqtt_prefix_moved|archive_stopped|archive_shared"})
        labels: { severity: critical }
        annotations:
          summary: "Writes are refused, or changes were lost: {{ $labels.code }}."
          action: "Run `quorate doctor`, or look up {{ $labels.code }} in docs/runbooks/troubleshooting.md."
      - alert: QuorateMachineNotReady
        expr: quorate_finding{code=~"thread_hung|certificate_expired|node_catching_up|node_isolated|observer_cannot_forward|mqtt_broker_stopped|mqtt_router_stalled"} unless on(instance) quorate_finding{code="cluster_unavailable"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not ready: {{ $labels.code }}."
          action: "Run `quorate doctor`, or look up {{ $labels.code }} in docs/runbooks/troubleshooting.md."
      - alert: QuorateMachineNeedsAttention
        expr: quorate_finding{code=~"certificate_expiring|port_certificate_expiring|member_slow|disk_slow|disk_stalled|disk_low|connections_full|archive_failing|archive_gap"}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needs attention: {{ $labels.code }}."
          action: "Run `quorate doctor`, or look up {{ $labels.code }} in docs/runbooks/troubleshooting.md."
      - alert: QuorateDegraded
        expr: max by (code) (quorate_finding{code=~"machine_down|machine_rejected|machine_disk_empty|server_down|no_server|registry_leaderless|no_spare|one_copy|alone_in_list|not_in_registry|clock_skew|archive_differs"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster tolerates fewer failures than it should: {{ $labels.code }}."
          action: "Run `quorate doctor`, or look up {{ $labels.code }} in docs/runbooks/troubleshooting.md."
      - alert: QuorateFallsBehind
        expr: max by (code) (quorate_finding{code=~"store_filling|cursor_far_behind|mqtt_log_filling|mqtt_router_lagging|observer_behind|observer_silent"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A limit is near, or a reader is behind: {{ $labels.code }}."
          action: "Run `quorate doctor`, or look up {{ $labels.code }} in docs/runbooks/troubleshooting.md."
      - alert: QuorateArchiveLags
        # A coordinator that has never reached the archive does not know its lag.
        expr: max(quorate_archive_lag_seconds) > 60 or (max(quorate_finding{code="archive_failing"}) unless max(quorate_archive_lag_seconds))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The archive has not been updated for a minute or more."
          action: "`quorate status` shows why. See docs/guides/archive.md."
      - alert: QuorateNodeLags
        expr: max(quorate_position) - on() group_right quorate_applied > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind."
          action: "Check the machine's disk and network. `quorate doctor` measures both."
      - alert: QuorateElectsOften
        expr: max(increase(quorate_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The coordinator has changed {{ $value | humanize }} times in 15 minutes."
          action: "Run `quorate doctor`. If disks or the network stall, raise the setting suspect_after."
      - alert: QuorateDenied
        expr: rate(quorate_denied_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} denies {{ $value | humanize }} requests per second."
          action: "To find the users, search the machine's log for quorate::audit."
      - alert: QuorateMqttLogCut
        expr: max(delta(quorate_mqtt_log_cut_total[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Queued MQTT messages were dropped before devices received them."
          action: "`quorate device list` shows which devices may have lost messages. Remove unused sessions with `quorate device forget`, or raise the setting mqtt_log_bytes or mqtt_log_keep."
      - alert: QuorateMqttGap
        expr: max(delta(quorate_mqtt_gaps_total[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "History was compacted before the MQTT router had read it, so devices may have lost messages."
          action: "Keep a machine with --mqtt running, or raise the setting history_bytes."
      - alert: QuorateQuotaAlmostUsed
        expr: max(quorate_quota_used_percent_max) >= 90
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The keys of a prefix use {{ $value }} % of their quota."
          action: "`quorate quota list` shows the prefix. Delete some of its keys, or raise the quota with `quorate quota set`."
      - alert: QuorateMqttDrops
        expr: sum by (reason) (rate(quorate_mqtt_dropped_total{reason!~"expired|unacknowledged"}[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The broker drops {{ $value | humanize }} messages per second: {{ $labels.reason }}."
          action: "For the reasons denied and invalid, search the log for quorate::audit to find the users. For full, free some space in the store. For slow and too_large, check the subscribers."
      - alert: QuorateMqttNoRouter
        expr: max(quorate_mqtt_router) == 0 or (max(quorate_cursor_held{cursor="quorate.mqtt"}) == 0)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No MQTT gateway is acting as the router, so persistent sessions get no messages and no will is published."
          action: "Start a machine with --mqtt, and check its log."
