{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "quorate.name" . }}
  labels: {{- merge (include "quorate.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # The alerts and the Grafana dashboard expect the job `quorate`.
  jobLabel: app.kubernetes.io/name
  # This Service also includes the machines that are not ready.
  selector:
    matchLabels:
      {{- include "quorate.labels" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: http
      {{- with include "quorate.tlsSecret" . }}
      scheme: https
      tlsConfig:
        serverName: machine.quorate.internal
        ca:
          secret: { name: {{ . }}, key: ca.crt }
      {{- end }}
{{- end }}
