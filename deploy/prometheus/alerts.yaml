# Alerting rules for Prometheus. The annotation `action` tells the operator what to do.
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
        expr: max(quorate_serves) == 0 or absent(quorate_serves)
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The cluster is unavailable."
          action: "Run `quorate status` to find the missing machines, and restart them. No data is lost if their disks are intact. See docs/runbooks/quorum-lost.md."
      - alert: QuorateMachineMissing
        expr: max(quorate_nodes) - max(quorate_members) > 0 or max(quorate_servers_silent) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A machine is missing."
          action: "Run `quorate status` to find the machine, then restart or replace it. See docs/runbooks/machine-down.md."
      - alert: QuorateNoMachineSpare
        expr: max(quorate_may_lose) == 0 and max(quorate_machines) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster tolerates no further machine failure."
          action: "Run `quorate status` to see what is missing. If a machine is not a registry member, add it with `quorate machine add`."
      - alert: QuorateNodeLags
        expr: max(quorate_position) - on() group_right quorate_applied > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind."
          action: "Check the machine's disk and network. `quorate doctor` measures both."
      - alert: QuorateObserverBehind
        expr: max by (observer) (quorate_observer_following) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The observer {{ $labels.observer }} is not keeping up with the cluster, so its weak reads are stale."
          action: "`quorate doctor` shows the observer's address and the reason. Restart the observer, or check its network and its log."
      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(quorate_log_write_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of log writes is {{ $value | humanizeDuration }} on {{ $labels.instance }}."
          action: "Move the machine to a faster disk, or find out what else uses its disk. See docs/runbooks/disk-problems.md."
      - alert: QuorateElectsOften
        expr: max(increase(quorate_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The coordinator has changed {{ $value | humanize }} times in 15 minutes."
          action: "Run `quorate doctor`. If disks or the network stall, raise the setting suspect_after."
      - alert: QuorateMemoryFills
        expr: quorate_live_bytes / quorate_state_bytes_max > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The state uses {{ $value | humanizePercentage }} of its memory limit on {{ $labels.instance }}."
          action: "`quorate status -v` shows what uses the memory. Delete data, or raise the limit: state_bytes_max, or the memory of the smallest machine. At 100%, writes are refused. See docs/runbooks/store-full.md."
      - alert: QuorateDiskFills
        expr: quorate_disk_free_bytes < quorate_state_bytes + 2 ^ 30
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space."
          action: "Free some space, or enlarge the disk. The node needs space for another checkpoint and a growing log, and stops if it runs out. See docs/runbooks/disk-problems.md."
      - alert: QuorateCertificateExpires
        expr: quorate_certificate_valid_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          action: "Run `quorate certs renew` and copy the new files to the machine. No restart is needed."
      - alert: QuorateMqttCertificateExpires
        expr: quorate_mqtt_certificate_valid_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The MQTT certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          action: "Renew it, and replace the files of --mqtt-cert and --mqtt-key. No restart is needed."
      - alert: QuorateDenied
        expr: rate(quorate_denied_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} denies {{ $value | humanize }} requests per second."
          action: "To find the users, search the machine's log for quorate::audit."
      - alert: QuorateCursorFarBehind
        expr: max by (cursor) (quorate_cursor_history_bytes / ignoring(cursor) group_left quorate_history_bytes_max) > 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The cursor {{ $labels.cursor }} retains {{ $value | humanizePercentage }} of the maximum history size."
          action: "Start the cursor's reader, raise the setting history_bytes, or run `quorate cursor remove`. At 100%, the cursor loses changes."
      - alert: QuorateCursorLostChanges
        expr: max by (cursor) (quorate_cursor_lost) == 1
        labels: { severity: critical }
        annotations:
          summary: "The cursor {{ $labels.cursor }} has lost changes."
          action: "Start the cursor's reader, which is notified of the lost revisions. If the reader no longer exists, run `quorate cursor remove`."
      - alert: QuorateMqttLogFills
        expr: max(quorate_mqtt_log_bytes / quorate_mqtt_log_bytes_max) > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The MQTT messages queued for devices use {{ $value | humanizePercentage }} of their memory limit."
          action: "`quorate device list` shows which devices have queued messages. Reconnect those devices, or raise the setting mqtt_log_bytes."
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
          action: "Start a machine with --mqtt, and check its log. If MQTT is no longer used, run `quorate cursor remove quorate.mqtt`."
