# Alerts for Prometheus. Each has an action for the operator.
groups:
  - name: quorate
    rules:
      - alert: QuorateMachineDown
        expr: up{job="quorate"} == 0 or quorate_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The machine {{ $labels.instance }} does not answer."
          action: "Start it again. If it is gone for good, start a new one and run `quorate machine replace OLD NEW`."
      - alert: QuorateNotServing
        expr: max(quorate_serves) == 0 or absent(quorate_serves)
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The cluster does not serve."
          action: "`quorate status` names the missing machines. Start them again; nothing is lost."
      - alert: QuorateMachineMissing
        expr: max(quorate_nodes) - max(quorate_members) > 0 or max(quorate_servers_silent) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A machine is missing."
          action: "`quorate status` names it. Start it again, or replace it."
      - alert: QuorateNoMachineSpare
        expr: max(quorate_may_lose) == 0 and max(quorate_machines) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster would not survive the loss of another machine."
          action: "`quorate status` says what is missing. Machines without a seat get one with `quorate machine add`."
      - alert: QuorateNodeLags
        expr: max(quorate_position) - on() group_right quorate_applied > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind."
          action: "Look at its disk and its network: `quorate doctor` measures both."
      - alert: QuorateObserverBehind
        expr: max by (observer) (quorate_observer_following) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The observer {{ $labels.observer }} does not follow the cluster, so its weak reads are old."
          action: "`quorate doctor` has its address and the reason. Start it again, or check its network and its log."
      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(quorate_log_write_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "1 of 100 log writes takes {{ $value | humanizeDuration }} or longer on {{ $labels.instance }}."
          action: "Move the machine to a faster disk, or find out what else uses this one."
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
          summary: "The state takes {{ $value | humanizePercentage }} of its limit on {{ $labels.instance }}."
          action: "`quorate status -v` says what fills it. Delete data, or raise the limit: state_bytes_max, or the memory of the smallest machine. At 100% writes are refused."
      - alert: QuorateDiskFills
        expr: quorate_disk_free_bytes < quorate_state_bytes + 2 ^ 30
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of disk left."
          action: "Free or enlarge its disk. It needs room for another checkpoint and a growing log, and stops without it."
      - alert: QuorateCertificateExpires
        expr: quorate_certificate_valid_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          action: "Run `quorate certs renew` and copy the new files to the machine. No restart is needed."
      - alert: QuorateDenied
        expr: rate(quorate_denied_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} denies {{ $value | humanize }} requests per second."
          action: "Find the users: its log names them in the lines with quorate::audit."
      - alert: QuorateCursorFarBehind
        expr: max by (cursor) (quorate_cursor_history_bytes / ignoring(cursor) group_left quorate_history_bytes_max) > 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The cursor {{ $labels.cursor }} holds back {{ $value | humanizePercentage }} of what the history may take."
          action: "Start its reader, raise the setting history_bytes, or run `quorate cursor remove`. At 100% it loses changes."
      - alert: QuorateCursorLostChanges
        expr: max by (cursor) (quorate_cursor_lost) == 1
        labels: { severity: critical }
        annotations:
          summary: "The cursor {{ $labels.cursor }} has lost changes."
          action: "Start its reader, which is told what it lost. If there is none any more, run `quorate cursor remove`."
      - alert: QuorateMqttLogFills
        expr: max(quorate_mqtt_log_bytes / quorate_mqtt_log_bytes_max) > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The messages that wait for devices take {{ $value | humanizePercentage }} of their limit."
          action: "`quorate device list` shows for whom they wait. Bring those devices back, or raise the setting mqtt_log_bytes."
      - alert: QuorateMqttLogCut
        expr: max(delta(quorate_mqtt_log_cut_total[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Messages were lost while they waited for devices."
          action: "`quorate device list` shows who may have lost some. Raise the setting mqtt_log_bytes or mqtt_log_keep."
      - alert: QuorateMqttGap
        expr: max(delta(quorate_mqtt_gaps_total[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "History was dropped before the router had read it, so devices may have lost messages."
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
          action: "The log names the users of denied and invalid messages under quorate::audit. For full, make room in the store. For slow and too_large, look at the subscribers."
      - alert: QuorateMqttNoRouter
        expr: max(quorate_mqtt_router) == 0 or (max(quorate_cursor_held{cursor="quorate.mqtt"}) == 0)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No gateway is the router, so persistent sessions get no messages and no will is published."
          action: "Start a machine with --mqtt, and look at its log. If MQTT is no longer used, run `quorate cursor remove quorate.mqtt`."
