# Alerts for `quorate sink postgres --http HOST:4745`. Scrape the sinks over plain HTTP, in a job named quorate-sink.
# alerts.yaml warns of a cursor that is about to lose changes.
groups:
  - name: quorate-sink
    rules:
      - alert: QuorateSinkStands
        expr: quorate_sink_up == 0 or up{job="quorate-sink"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The sink at {{ $labels.instance }} is not writing to its database."
          action: "The sink's log gives the reason. No changes are lost while the cluster's history, or a database in --fill-from, still has them."
      - alert: QuorateSinkFallsBehind
        expr: quorate_sink_lag_seconds > 10
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The sink at {{ $labels.instance }} is {{ $value | humanizeDuration }} behind."
          action: "Check the load and the disk of the sink's database, and look in its table `changes` for a device that sends too much."
      - alert: QuorateSinkGap
        expr: quorate_sink_gaps > 0
        labels: { severity: critical }
        annotations:
          summary: "The database of the sink at {{ $labels.instance }} has lost changes."
          action: "The table `gaps` lists the lost revisions. The sink fills them if a database in --fill-from has them. To prevent further gaps, raise the setting history_bytes. The alert lasts until you accept the gap: see docs/guides/sites.md."
