{{/* Kubernetes adds up to 11 characters to the names of a StatefulSet and of a CronJob. */}}
{{- define "quorate.name" -}}
{{ contains "quorate" .Release.Name | ternary .Release.Name (printf "%s-quorate" .Release.Name) | trunc 45 | trimSuffix "-" }}
{{- end }}

{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "quorate.machineLabels" -}}
{{ include "quorate.labels" . }}
app.kubernetes.io/component: machine
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "quorate.peerDomain" -}}
{{ include "quorate.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "quorate.machines" -}}
{{ range $at := until (int .Values.replicas) }}{{ if $at }},{{ end }}{{ include "quorate.name" $ }}-{{ $at }}.{{ include "quorate.peerDomain" $ }}{{ end }}
{{- end }}

{{/* The names of the Service for clients, separated by commas. */}}
{{- define "quorate.serviceNames" -}}
{{ $name := include "quorate.name" . -}}
{{ $svc := printf "%s.%s.svc" $name .Release.Namespace -}}
{{ $name }},{{ $name }}.{{ .Release.Namespace }},{{ $svc }},{{ $svc }}.{{ .Values.clusterDomain }}
{{- end }}

{{/* The name of the TLS Secret, or empty without TLS. */}}
{{- define "quorate.tlsSecret" -}}
{{ $chosen := compact (list .Values.tls.secretName .Values.tls.certManager.enabled .Values.insecure) -}}
{{ if ne (len $chosen) 1 -}}
{{ fail "set exactly one of tls.secretName, tls.certManager.enabled=true and insecure=true" -}}
{{ end -}}
{{ .Values.tls.certManager.enabled | ternary (printf "%s-tls" (include "quorate.name" .)) .Values.tls.secretName }}
{{- end }}

{{- define "quorate.tlsVolume" -}}
name: tls
secret:
  secretName: {{ include "quorate.tlsSecret" . }}
  defaultMode: 288 # 0440
  items:
    - { key: ca.crt, path: ca.pem }
    - { key: tls.crt, path: cert.pem }
    - { key: tls.key, path: key.pem }
{{- end }}

{{- define "quorate.pod" -}}
automountServiceAccountToken: false
# Otherwise a Service could set environment variables that Quorate reads as options.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 4747
  runAsGroup: 4747
  fsGroup: 4747
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
{{- end }}

{{- define "quorate.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "quorate.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests: { storage: {{ .size }} }
{{- end }}
