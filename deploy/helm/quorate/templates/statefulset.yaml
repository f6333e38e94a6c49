{{- $name := include "quorate.name" . }}
{{- $tls := include "quorate.tlsSecret" . }}
{{- $scheme := $tls | empty | ternary "HTTP" "HTTPS" }}
{{- $archiveKey := "" }}
{{- if .Values.archive.url }}
{{- $archiveKey = required "archive.url needs archive.keySecretName" .Values.archive.keySecretName }}
{{- end }}
{{- $hasArchiveKey := not (has $archiveKey (list "" "none")) }}
{{- $before := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- if and (gt (int $before) (int .Values.replicas)) (not .Values.machinesRemoved) }}
{{- fail "reducing replicas can cause an outage; first run `quorate machine remove` for the last pods, and then set machinesRemoved=true" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No machine is ready until a majority runs.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "quorate.machineLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quorate.machineLabels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      {{- with .Values.archive.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          {{- $machines := dict "matchLabels" (include "quorate.machineLabels" . | fromYaml) }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: {{ toJson $machines }} }
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
            - weight: 100
              podAffinityTerm: { topologyKey: {{ . }}, labelSelector: {{ toJson $machines }} }
            {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: QUORATE_CLUSTER, value: {{ include "quorate.machines" . | quote }} }
            - { name: QUORATE_ADVERTISE, value: "$(POD_NAME).{{ include "quorate.peerDomain" . }}" }
            # Use a subdirectory, because this user does not own the root of the volume.
            - { name: QUORATE_DATA, value: /data/quorate }
            - { name: QUORATE_HTTP_HOST, value: {{ prepend .Values.http.hosts (include "quorate.serviceNames" .) | join "," | quote }} }
            {{- with .Values.http.origins }}
            - { name: QUORATE_HTTP_ORIGIN, value: {{ join "," . | quote }} }
            {{- end }}
            {{- if .Values.etcd.enabled }}
            - { name: QUORATE_ETCD, value: "0.0.0.0:2379" }
            {{- end }}
            {{- if .Values.mqtt.enabled }}
            - { name: QUORATE_MQTT, value: "0.0.0.0:1883" }
            {{- end }}
            {{- if $tls }}
            - { name: QUORATE_TLS, value: /tls }
            {{- else }}
            - { name: QUORATE_INSECURE, value: "true" }
            {{- end }}
            {{- with .Values.archive.url }}
            - { name: QUORATE_ARCHIVE, value: {{ quote . }} }
            - { name: QUORATE_ARCHIVE_KEY, value: {{ $hasArchiveKey | ternary "/archive/archive.key" "none" }} }
            {{- end }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: server, containerPort: 4747 }
            - { name: node, containerPort: 4748 }
            - { name: http, containerPort: 4780 }
            - { name: etcd, containerPort: 2379 }
            - { name: mqtt, containerPort: 1883 }
          # Reading a large checkpoint takes a while.
          startupProbe:
            httpGet: { path: /healthz, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # The liveness probe passes during an outage of the cluster, which a restart would not fix.
          livenessProbe:
            httpGet: { path: /healthz, port: http, scheme: {{ $scheme }} }
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- if $tls }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
            {{- if $hasArchiveKey }}
            - { name: archive, mountPath: /archive, readOnly: true }
            {{- end }}
      volumes:
        {{- if $tls }}
        - {{- include "quorate.tlsVolume" . | nindent 10 }}
        {{- end }}
        {{- if $hasArchiveKey }}
        - { name: archive, secret: { secretName: {{ quote $archiveKey }}, defaultMode: 0440 } }
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec: {{- include "quorate.claim" .Values.persistence | nindent 8 }}
