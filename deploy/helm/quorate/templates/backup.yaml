{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "quorate.name" .) }}
{{- $tls := include "quorate.tlsSecret" . }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "quorate.claim" .Values.backup | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600
      backoffLimit: 2
      template:
        metadata:
          labels:
            {{- include "quorate.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "quorate.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "quorate.container" . | nindent 14 }}
              args: [backup, /backups, --keep, "{{ .Values.backup.keep }}", --timeout, 1m]
              env:
                - { name: QUORATE_SERVER, value: {{ include "quorate.machines" . | quote }} }
                {{- if $tls }}
                - { name: QUORATE_TLS, value: /tls }
                {{- end }}
                {{- range .Values.backup.env }}
                - {{ toJson . }}
                {{- end }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts:
                - { name: backups, mountPath: /backups }
                {{- if $tls }}
                - { name: tls, mountPath: /tls, readOnly: true }
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: {{ $name }} }
            {{- if $tls }}
            - {{- include "quorate.tlsVolume" . | nindent 14 }}
            {{- end }}
{{- end }}
