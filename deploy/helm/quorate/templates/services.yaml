{{- $name := include "quorate.name" . }}
# The headless Service gives each machine its DNS name. Machines must find one another before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quorate.machineLabels" . | nindent 4 }}
  ports:
    - { name: server, port: 4747 }
    - { name: node, port: 4748 }
    - { name: http, port: 4780 }
---
# The Service for clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "quorate.machineLabels" . | nindent 4 }}
  ports:
    - { name: server, port: 4747, targetPort: server }
    - { name: http, port: 4780, targetPort: http }
    {{- if .Values.etcd.enabled }}
    # A service mesh would otherwise put its clients on shared HTTP/2 connections, which each of them can close.
    - { name: etcd, port: 2379, targetPort: etcd, appProtocol: tcp }
    {{- end }}
    {{- if .Values.mqtt.enabled }}
    - { name: mqtt, port: {{ include "quorate.tlsSecret" . | empty | ternary 1883 8883 }}, targetPort: mqtt }
    {{- end }}
