{{- if .Values.tls.certManager.enabled }}
{{- $name := include "quorate.name" . }}
{{- if not .Values.tls.certManager.issuerRef }}
# A certificate authority dedicated to this cluster. Anyone who can get a machine certificate from it has full access.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-authority
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }} authority
  secretName: {{ $name }}-authority
  duration: 87600h
  # With a new key, the machines would no longer trust one another.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { name: {{ $name }}-self-signed, kind: Issuer }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  ca: { secretName: {{ $name }}-authority }
---
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  commonName: {{ $name }}
  secretName: {{ include "quorate.tlsSecret" . }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  usages: [digital signature, server auth, client auth]
  dnsNames:
    # Quorate recognizes a machine certificate by this name.
    - machine.quorate.internal
    - "*.{{ include "quorate.peerDomain" . }}"
    {{- range concat (include "quorate.serviceNames" . | splitList ",") .Values.tls.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  issuerRef: {{ .Values.tls.certManager.issuerRef | default (dict "name" $name "kind" "Issuer") | toJson }}
{{- end }}
