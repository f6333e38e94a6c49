# See docs/guides/kubernetes.md. Set exactly one of tls.secretName, tls.certManager.enabled or insecure.

# The number of machines. Three tolerate one failure, and five tolerate two.
replicas: 3
# To reduce `replicas`, first run `quorate machine remove` for the last pods, then set this to true.
machinesRemoved: false

image:
  repository: quorate
  # The default is the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Run without TLS. Every pod that can reach the cluster can then read and change all data.
insecure: false

tls:
  # A Secret with ca.crt, tls.crt and tls.key, which all machines share.
  secretName: ""
  certManager:
    enabled: false
    # An issuer dedicated to this cluster, such as {name: my-issuer, kind: Issuer}. By default the chart creates one.
    issuerRef: {}
    # Additional DNS names for the certificate, such as that of a load balancer.
    dnsNames: []

etcd:
  enabled: true
mqtt:
  enabled: false
http:
  # The allowed CORS origins (--http-origin) and host names (--http-host). The names of the Service are always allowed.
  origins: []
  hosts: []

service:
  type: ClusterIP
  annotations: {}
clusterDomain: cluster.local

persistence:
  size: 8Gi
  # Empty selects the default storage class.
  storageClass: ""

# All data is in memory, so the memory limit also limits the store.
resources:
  requests: { cpu: 100m, memory: 1Gi }
  limits: { memory: 1Gi }

# `required` puts each machine on its own Kubernetes node. `preferred` lets machines share a node, whose failure
# can then cause an outage.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# Additional environment variables for the machines, such as QUORATE_LOG.
env: []

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}

# Continuous backup: see docs/guides/archive.md. Set AWS_REGION, and any credentials, in `env`.
archive:
  # An address such as s3://bucket/prod.
  url: ""
  # A Secret with archive.key, or `none` for an archive without encryption.
  keySecretName: ""
  # A service account whose role may use the bucket.
  serviceAccountName: ""

backup:
  enabled: false
  schedule: "0 * * * *"
  # The number of backups to keep. The volume needs space for one more; each is about as large as the data.
  keep: 24
  size: 20Gi
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  storageClass: ""
  # With access control and without TLS, set QUORATE_USER and QUORATE_PASSWORD here. Take the password from a Secret.
  env: []
